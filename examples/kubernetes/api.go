//go:build linux

package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// ownName is the name of the load balancer class, and of the manifest's DaemonSet and Secret.
const ownName = "carom"

// A cluster is what the API says at one moment. Its objects must not be changed.
type cluster struct {
	daemonSet *appsv1.DaemonSet // nil if it is deleted
	pods      []*corev1.Pod     // of carom's namespace
	nodes     []*corev1.Node
	services  []*corev1.Service
	endpoints []*discoveryv1.EndpointSlice
}

// An api is the API server, as far as the manifest gives rights to it. Its methods may be called concurrently.
type api interface {
	// watch keeps a copy of the cluster until ctx is done, and calls changed after each change. It returns when the
	// first copy is complete, or else when starting is done. So a router that starts while the server is away waits.
	// Meanwhile the node's pods serve the clients that dial it, and connections that were redirected before go on.
	watch(ctx, starting context.Context, changed func()) error
	// read returns that copy. While the server is away, it stays as it is.
	read() cluster
	// fetchSecret returns the secret that all nodes share. The first to ask makes it.
	fetchSecret(context.Context) ([]byte, error)
	// setIngress writes a Service's status, unless the Service has changed or is gone.
	setIngress(context.Context, *corev1.Service, []corev1.LoadBalancerIngress) error
	// createEvent creates an Event, unless there is one of its name.
	createEvent(context.Context, *corev1.Event) error
}

// A client implements api. It has no clientset, which would link all API groups and double the program's size.
type client struct {
	namespace             string
	core, apps, discovery *rest.RESTClient

	daemonSets, pods, nodes, services, endpoints cache.Store
}

// connectInCluster returns a client with the pod's service account. A node's kubelet gets tokens for that account for
// as long as a pod of carom is bound to the node, so whoever controls the node can read even a new key from the Secret.
func connectInCluster() (api, error) {
	config, err := rest.InClusterConfig()
	if err != nil {
		return nil, fmt.Errorf("%w: run this program in a pod, as its manifest does", err)
	}
	config.UserAgent = ownName
	config.QPS = 20
	config.Burst = 40
	scheme := runtime.NewScheme()
	if err := errors.Join(corev1.AddToScheme(scheme), appsv1.AddToScheme(scheme), discoveryv1.AddToScheme(scheme)); err != nil {
		return nil, err
	}
	config.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	var errs []error
	connect := func(path string, group schema.GroupVersion) *rest.RESTClient {
		config.APIPath = path
		config.GroupVersion = &group
		c, err := rest.RESTClientFor(rest.CopyConfig(config))
		errs = append(errs, err)
		return c
	}
	c := &client{
		namespace: os.Getenv("POD_NAMESPACE"), core: connect("/api", corev1.SchemeGroupVersion),
		apps: connect("/apis", appsv1.SchemeGroupVersion), discovery: connect("/apis", discoveryv1.SchemeGroupVersion),
	}
	return c, errors.Join(errs...)
}

func (c *client) watch(ctx, starting context.Context, changed func()) error {
	var synced []cache.InformerSynced
	mirror := func(from *rest.RESTClient, resource, namespace string, which fields.Selector, kind runtime.Object) cache.Store {
		store, informer := cache.NewInformerWithOptions(cache.InformerOptions{
			ListerWatcher: cache.NewListWatchFromClient(from, resource, namespace, which),
			ObjectType:    kind,
			Transform:     dropUnused,
			Handler: cache.ResourceEventHandlerFuncs{
				AddFunc:    func(any) { changed() },
				UpdateFunc: func(_, _ any) { changed() },
				DeleteFunc: func(any) { changed() },
			},
		})
		go informer.RunWithContext(ctx)
		synced = append(synced, informer.HasSynced)
		return store
	}
	c.daemonSets = mirror(c.apps, "daemonsets", c.namespace, fields.OneTermEqualSelector("metadata.name", ownName), new(appsv1.DaemonSet))
	c.pods = mirror(c.core, "pods", c.namespace, fields.Everything(), new(corev1.Pod))
	c.nodes = mirror(c.core, "nodes", "", fields.Everything(), new(corev1.Node))
	c.services = mirror(c.core, "services", "", fields.Everything(), new(corev1.Service))
	c.endpoints = mirror(c.discovery, "endpointslices", "", fields.Everything(), new(discoveryv1.EndpointSlice))
	cache.WaitForCacheSync(starting.Done(), synced...)
	return starting.Err()
}

// dropUnused removes the largest parts of an object, which nothing here reads.
func dropUnused(object any) (any, error) {
	if o, ok := object.(metav1.Object); ok {
		o.SetManagedFields(nil)
		o.SetAnnotations(nil)
	}
	if n, ok := object.(*corev1.Node); ok {
		n.Status.Images = nil
	}
	return object, nil
}

func (c *client) read() cluster {
	now := cluster{
		pods: list[corev1.Pod](c.pods), nodes: list[corev1.Node](c.nodes),
		services: list[corev1.Service](c.services), endpoints: list[discoveryv1.EndpointSlice](c.endpoints),
	}
	for _, set := range list[appsv1.DaemonSet](c.daemonSets) {
		if set.DeletionTimestamp == nil {
			now.daemonSet = set
		}
	}
	return now
}

func list[T any](store cache.Store) (objects []*T) {
	for _, o := range store.List() {
		objects = append(objects, o.(*T))
	}
	return objects
}

func (c *client) fetchSecret(ctx context.Context) ([]byte, error) {
	const field = "key"
	for {
		secret := new(corev1.Secret)
		err := c.core.Get().Namespace(c.namespace).Resource("secrets").Name(ownName).Do(ctx).Into(secret)
		if err == nil && len(secret.Data[field]) == 0 {
			random := make([]byte, 32)
			rand.Read(random)
			made := map[string]any{"data": map[string][]byte{field: hex.AppendEncode(nil, random)}}
			err = c.patch(secret, "secrets", made).Do(ctx).Into(secret)
		}
		if err == nil {
			return secret.Data[field], nil
		}
		if !apierrors.IsConflict(err) { // otherwise another node was first
			return nil, fmt.Errorf("Secret %s/%s: %w", c.namespace, ownName, err)
		}
	}
}

// patch returns a request that changes an object (RFC 7386). It fails with a conflict if the object has changed meanwhile.
func (c *client) patch(object metav1.Object, resource string, changes map[string]any) *rest.Request {
	changes["metadata"] = map[string]string{"resourceVersion": object.GetResourceVersion()}
	body, _ := json.Marshal(changes) // they are all made in this file
	return c.core.Patch(types.MergePatchType).Namespace(object.GetNamespace()).Resource(resource).Name(object.GetName()).Body(body)
}

func (c *client) setIngress(ctx context.Context, s *corev1.Service, ingress []corev1.LoadBalancerIngress) error {
	changes := map[string]any{"status": map[string]any{"loadBalancer": map[string]any{"ingress": ingress}}}
	err := c.patch(s, "services", changes).SubResource("status").Do(ctx).Error()
	if apierrors.IsConflict(err) || apierrors.IsNotFound(err) { // the change is on its way here
		return nil
	}
	return err
}

func (c *client) createEvent(ctx context.Context, e *corev1.Event) error {
	err := c.core.Post().Namespace(e.Namespace).Resource("events").Body(e).Do(ctx).Error()
	if apierrors.IsAlreadyExists(err) {
		return nil
	}
	return err
}
