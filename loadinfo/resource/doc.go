// Package resource measures what a host may run out of, and how much of it a service would
// need.
//
// A [Registry] holds a host's resources by name, each with a [Meter] that measures its use
// and capacity, and a [Model] that smooths or forecasts the use. It publishes them in the
// host's reports: the four of lb.Resources in their own fields, others by name, which policies
// find in lb.Host.NamedResources.
//
// The registry and its models follow Bestavros, Chen, Crovella, Heddaya, Sclaroff and Cowie, "Resource Management for
// Responsive Web Computing" (1996). That paper also proposes a registry of tasks, caching and replication, and
// guarantees from the network, which the package leaves out.
//
// [Registry.LoadFactor] divides what one connection needs of each resource by what is left, and takes the largest
// result (Venkatasubramanian and Ramanathan, Load Management in Distributed Video Servers, ICDCS 1997).
//
//	r := resource.NewRegistry()
//	err := r.Add(resource.Resource{Name: resource.CPU, Unit: "CPUs", Meter: resource.CPUs(), Model: &resource.EWMA{}})
//	err = r.Add(resource.Resource{Name: "accept queue", Meter: resource.AcceptQueue(80)})
//	err = r.Run(ctx, cluster.Table(), time.Second)
//
// On Linux, the meters for CPU, memory, disk, network and accept queues read /proc and
// /sys. They also consider the limits of control groups (version 2), and use whichever
// limit is closer. On other systems, CPU and memory are what the Go runtime says about this
// process. What a meter cannot measure is unknown, never 0: an idle host attracts
// connections, and a host that nobody can measure should not.
package resource
