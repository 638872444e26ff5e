// A TCP proxy that delays the traffic between members. Unlike netem, it needs no privileges and no kernel module.
package main

import (
	"bytes"
	"io"
	"net"
	"os"
	"time"
)

const (
	chunkBytes     = 256 << 10
	chunksInFlight = 4096 // per direction; enough that only the members' own windows limit a link
)

type Route struct {
	Listen  string
	Target  string
	Seconds float64 // the delay in each direction
}

type chunk struct {
	data []byte
	due  time.Time
}

// delay serves the routes until its standard input is closed, so that it never outlives the benchmark.
func delay(task Task) Figures {
	for _, route := range task.Routes {
		listener, err := net.Listen("tcp", route.Listen)
		check(err)
		go route.serve(listener)
	}
	io.Copy(io.Discard, os.Stdin)
	return Figures{}
}

func (route Route) serve(listener net.Listener) {
	for {
		caller, err := listener.Accept()
		check(err)
		target, err := net.Dial("tcp", route.Target)
		if err != nil { // the member has not started yet
			caller.Close()
			continue
		}
		go route.forward(caller, target)
		go route.forward(target, caller)
	}
}

func (route Route) forward(from, to net.Conn) {
	chunks := make(chan chunk, chunksInFlight)
	go deliver(chunks, to)
	defer close(chunks)
	buffer := make([]byte, chunkBytes)
	for {
		size, err := from.Read(buffer)
		if err != nil {
			return
		}
		chunks <- chunk{bytes.Clone(buffer[:size]), time.Now().Add(duration(route.Seconds))}
	}
}

func deliver(chunks <-chan chunk, to net.Conn) {
	timer := newPreciseTimer()
	defer timer.Close()
	defer to.Close()
	for next := range chunks {
		timer.waitUntil(next.due)
		to.Write(next.data) // after an error, the opposite direction closes the source
	}
}
