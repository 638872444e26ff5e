// The clients of tests/jepsen/sick, whose probes.py describes the input and the output.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"sync"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

const (
	probeTimeout = 5 * time.Second // that of etcdctl
	thinkTime    = 250 * time.Millisecond
	lockSeconds  = 10
	probeKinds   = 4
)

type probes struct {
	mutex  sync.Mutex
	Served map[string][][2]float64 `json:"served"`
	Failed map[string]int          `json:"failed"`
	Lost   []string                `json:"lost"`
}

func newProbes() *probes {
	return &probes{Served: map[string][][2]float64{}, Failed: map[string]int{}, Lost: []string{}}
}

func pauses(task Task) Figures {
	all := newProbes()
	prefix := "~" + newPrefix()
	go all.put("feed.feeder", dialAll(task.Members), prefix+"clock")
	for route, endpoints := range task.Paths {
		go all.put("put."+route, dialAll(endpoints), prefix+route)
		go all.get("get."+route, dialAll(endpoints), prefix+"clock")
		go all.watch("watch."+route, dialAll(endpoints), prefix+"clock")
		go all.lock("lock."+route, dialAll(endpoints), prefix+"locks/"+route)
	}
	all.report(probeKinds*len(task.Paths) + 1)
	return nil
}

// report waits until this number of clients have been served, and prints how they have fared when the input closes.
func (all *probes) report(clients int) {
	began := time.Now()
	for count := 0; count < clients; time.Sleep(thinkTime) {
		require(time.Since(began) < callTimeout, "a client was never served")
		all.locked(func() { count = len(all.Served) })
	}
	ready()
	all.locked(func() { check(json.NewEncoder(os.Stdout).Encode(all)) })
}

func dialAll(endpoints []string) *etcd.Client {
	client, err := etcd.New(etcd.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	check(err)
	return client
}

func unixSeconds() float64 {
	return float64(time.Now().UnixMicro()) / 1e6
}

func (all *probes) locked(action func()) {
	all.mutex.Lock()
	defer all.mutex.Unlock()
	action()
}

func (all *probes) record(name string, began float64) {
	now := unixSeconds()
	all.locked(func() { all.Served[name] = append(all.Served[name], [2]float64{now, now - began}) })
}

func (all *probes) repeat(name string, method func(context.Context) error) {
	for ; ; time.Sleep(thinkTime) {
		began := unixSeconds()
		ctx, cancel := context.WithTimeout(etcd.WithRequireLeader(context.Background()), probeTimeout)
		if err := method(ctx); err == nil {
			all.record(name, began)
		} else {
			fmt.Fprintf(os.Stderr, "%.1f %s %v\n", unixSeconds(), name, err)
			all.locked(func() { all.Failed[name]++ })
		}
		cancel()
	}
}

func (all *probes) put(name string, client *etcd.Client, key string) {
	all.repeat(name, func(ctx context.Context) error {
		_, err := client.Put(ctx, key, fmt.Sprintf("%f", unixSeconds()))
		return err
	})
}

func (all *probes) get(name string, client *etcd.Client, key string) {
	all.repeat(name, func(ctx context.Context) error {
		_, err := client.Get(ctx, key)
		return err
	})
}

// openAtFirst makes the stream that `open` creates begin at the first endpoint, instead of a random one.
func openAtFirst(client *etcd.Client, open func()) {
	endpoints := client.Endpoints()
	client.SetEndpoints(endpoints[0])
	time.Sleep(thinkTime)
	open()
	time.Sleep(thinkTime)
	client.SetEndpoints(endpoints...)
}

func (all *probes) watch(name string, client *etcd.Client, key string) {
	var responses etcd.WatchChan
	open := func() { responses = client.Watch(etcd.WithRequireLeader(context.Background()), key) }
	for openAtFirst(client, open); ; open() {
		for response := range responses {
			for _, event := range response.Events {
				began, err := strconv.ParseFloat(string(event.Kv.Value), 64)
				check(err)
				all.record(name, began)
			}
		}
		time.Sleep(thinkTime)
	}
}

// lock holds one lock all the time. It is lost when its session ends.
func (all *probes) lock(name string, client *etcd.Client, key string) {
	var session *concurrency.Session
	openAtFirst(client, func() {
		var err error
		session, err = concurrency.NewSession(client, concurrency.WithTTL(lockSeconds))
		check(err)
	})
	check(concurrency.NewMutex(session, key).Lock(context.Background()))
	all.record(name, unixSeconds())
	<-session.Done()
	all.locked(func() { all.Lost = append(all.Lost, name) })
}
