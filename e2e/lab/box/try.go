package main

import (
	"context"
	"net"
	"strings"
	"sync"
	"time"
)

// try prints an object that maps each target that has replied to the server's name and to the client address that the
// server has seen. It waits for data, because a proxy completes a handshake even if it cannot reach the server.
func try(_ context.Context, targets []string) error {
	var (
		mu   sync.Mutex
		wait sync.WaitGroup
	)

	replies := map[string][]string{}

	for _, target := range targets {
		wait.Go(func() {
			reply := strings.Fields(request(target))

			mu.Lock()
			defer mu.Unlock()

			if len(reply) > 0 {
				replies[target] = reply
			}
		})
	}

	wait.Wait()
	report(replies)

	return nil
}

// request sends an empty line to a target, and returns the reply, or "" if there is none.
func request(target string) string {
	const timeout = 2500 * time.Millisecond

	protocol, address, _ := strings.Cut(target, "/")

	conn, err := net.DialTimeout(protocol, address, timeout)
	if err != nil {
		return ""
	}
	defer conn.Close()

	conn.SetDeadline(time.Now().Add(timeout))
	conn.Write([]byte("\n"))

	reply := make([]byte, 256)
	n, _ := conn.Read(reply)

	return string(reply[:n])
}
