// Package lab tests the load balancer class on real Kubernetes. lab.sh makes the cluster, and .ci/kubernetes runs
// the whole.
package lab
