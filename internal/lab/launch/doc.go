// Package launch starts a cluster in a [lab.Lab]: hosts on one segment, with routers and servers as
// child processes. It waits until they are ready, notices when one fails, and removes everything
// afterwards. It also says in a few numbers whether a router has recovered.
//
// A child is either another program, or this one in a [Role]. A program that uses roles calls [Main] first.
// A test that builds its own lab starts single children with [SpawnForTest].
// The package works on Linux only.
package launch
