// The checker uses a cluster as a program of a user would, by etcd's own client, and says what was wrong.
//
//	checker '{"check": "read", "endpoints": ["http://127.0.0.1:2379"], "prefix": "data/", "count": 60, "size": 60000}'
//
// It prints one line of JSON: how often it went well, how long it took, and each error with how often it came.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

var checks = map[string]func(context.Context, *task) error{
	"read":         read,
	"cancelled":    readCancelled,
	"pages":        readPages,
	"stream":       readStream,
	"txn":          readTxn,
	"catch-up":     catchUp,
	"watch-past":   watchPast,
	"watch-now":    watchNow,
	"watch-delete": watchDelete,
	"leases":       leases,
	"locks":        locks,
	"elections":    elections,
	"transactions": transactions,
	"snapshots":    snapshots,
	"mirrors":      mirrors,
	"slow":         slow,
	"idle":         idle,
	"silent":       silent,
	"failover":     failover,
}

// task is what a check is told. Below Prefix lie Count keys of Size bytes each, see data.go.
type task struct {
	Check     string   `json:"check"`
	Endpoints []string `json:"endpoints"`
	Prefix    string   `json:"prefix"`
	Count     int      `json:"count"`
	Size      int      `json:"size"`
	Clients   int      `json:"clients"`  // each has connections of its own
	Together  int      `json:"together"` // calls at a time on each client
	Times     int      `json:"times"`    // how often each of those
	Seconds   int      `json:"seconds"`  // for all of it
	TLS       *files   `json:"tls"`      // if it is to be spoken

	start    time.Time
	opened   []*clientv3.Client
	lost     atomic.Int64 // connections that ended though nobody had closed them
	mayLose  bool         // the check itself makes connections end
	lock     sync.Mutex
	finished int
	errors   map[string]int
}

type files struct{ CA, Cert, Key string }

func main() {
	t := &task{Clients: 1, Together: 1, Times: 1, Seconds: 60, errors: map[string]int{}}
	if len(os.Args) != 2 {
		fail("one argument is wanted: a task in JSON")
	}
	if err := json.Unmarshal([]byte(os.Args[1]), t); err != nil {
		fail(err)
	}
	check, known := checks[t.Check]
	if !known {
		fail("no such check: " + t.Check)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(t.Seconds)*time.Second)
	defer cancel()
	t.start = time.Now()
	if err := check(ctx, t); err != nil {
		t.count(err)
	}
	seconds := time.Since(t.start).Seconds()
	// The client repeats a read whose connection was cut, and says nothing: so it is looked for here.
	if lost := t.lost.Load(); lost > 0 && !t.mayLose {
		t.errors[fmt.Sprintf("%d connections were cut", lost)]++
	}
	line, err := json.Marshal(map[string]any{
		"check": t.Check, "done": t.finished, "seconds": seconds, "errors": t.errors,
	})
	if err != nil {
		fail(err)
	}
	fmt.Println(string(line))
}

func fail(why any) {
	fmt.Fprintln(os.Stderr, "checker:", why)
	os.Exit(2)
}

// count takes note of how one thing that was tried came out.
func (t *task) count(err error) {
	t.lock.Lock()
	defer t.lock.Unlock()
	if err == nil {
		t.finished++
	} else {
		t.errors[err.Error()]++
	}
}

// client opens one. They stay open until the program ends, so that what ends before was cut.
func (t *task) client(options ...grpc.DialOption) (*clientv3.Client, error) {
	config := clientv3.Config{
		Endpoints:   t.Endpoints,
		DialTimeout: 10 * time.Second,
		DialOptions: append(options, grpc.WithStatsHandler((*connections)(t))),
	}
	if t.TLS != nil {
		info := transport.TLSInfo{TrustedCAFile: t.TLS.CA, CertFile: t.TLS.Cert, KeyFile: t.TLS.Key}
		secure, err := info.ClientConfig()
		if err != nil {
			return nil, err
		}
		config.TLS = secure
	}
	client, err := clientv3.New(config)
	if err == nil {
		t.opened = append(t.opened, client)
	}
	return client, err
}

// everywhere calls what on every client, Together at a time on each, Times one after the other.
func (t *task) everywhere(ctx context.Context, what func(context.Context, *clientv3.Client) error) error {
	var all sync.WaitGroup
	for range t.Clients {
		client, err := t.client()
		if err != nil {
			return err
		}
		for range t.Together {
			all.Go(func() {
				for number := 0; number < t.Times && ctx.Err() == nil; number++ {
					t.count(what(ctx, client))
				}
			})
		}
	}
	all.Wait()
	return nil
}

// connections counts those that end.
type connections task

func (c *connections) HandleConn(_ context.Context, event stats.ConnStats) {
	if _, ended := event.(*stats.ConnEnd); ended {
		c.lost.Add(1)
	}
}

func (*connections) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (*connections) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (*connections) HandleRPC(context.Context, stats.RPCStats)                         {}
