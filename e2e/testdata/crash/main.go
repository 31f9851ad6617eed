// Command crash stands in for a plugin that reports to be ready, and exits shortly afterwards.
package main

import (
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"time"
)

func main() {
	const socket = "/run/docker/plugins/isthmus.sock"

	if len(os.Args) != 2 || os.Args[1] != "serve" {
		os.Exit(2)
	}

	listener, err := net.Listen("unix", socket)
	if err != nil {
		log.Fatal(err)
	}

	go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `{"ready": true, "Scope": "local"}`)
	}))

	time.Sleep(1500 * time.Millisecond)
	os.Exit(1)
}
