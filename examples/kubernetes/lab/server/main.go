// Command server runs in the lab's pods. On TCP and UDP port 8080 it answers with the name of its node and the
// client's address, and on TCP then echoes. Without NODE_NAME it only waits, as a pod's sandbox does.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/signal"
	"sync"
	"syscall"
	"time"
)

// lingerTime is how long the server accepts connections after SIGTERM. Kubernetes stops a pod and tells the
// balancers at the same time, so every server needs that.
const lingerTime = 5 * time.Second

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	node := os.Getenv("NODE_NAME")
	if node == "" {
		<-ctx.Done()
		return
	}
	datagrams, err := net.ListenUDP("udp", &net.UDPAddr{Port: 8080})
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		for {
			if _, client, err := datagrams.ReadFromUDP(make([]byte, 64)); err == nil {
				_, _ = datagrams.WriteToUDP(fmt.Appendln(nil, node, client.IP), client)
			}
		}
	}()
	ln, err := net.Listen("tcp", ":8080")
	if err != nil {
		log.Fatal(err)
	}
	context.AfterFunc(ctx, func() {
		time.Sleep(lingerTime)
		ln.Close()
	})
	var open sync.WaitGroup
	defer open.Wait()
	for {
		conn, err := ln.Accept()
		if err != nil {
			return
		}
		open.Go(func() {
			defer conn.Close()
			fmt.Fprintln(conn, node, conn.RemoteAddr().(*net.TCPAddr).IP)
			_, _ = io.Copy(conn, conn)
		})
	}
}
