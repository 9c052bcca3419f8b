// Package offheap has buffers of which only the used pages cost memory. The garbage collector does not count them, so
// they do not let the heap grow by as much again.
package offheap
