// A workload that uses a store as the API server of Kubernetes does.
package main

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

const (
	pageKeys    = 500
	pageSeconds = 0.1
)

type objects struct {
	prefix    string
	revisions []atomic.Int64 // the mod_revision of each object, as last seen
	value     func(number int) string
	written   atomic.Int64
}

// createObjects creates the objects, unless an earlier turn has done so.
func createObjects(client *etcd.Client, task Task, value func(number int) string) *objects {
	all := &objects{prefix: task.keptPrefix(), revisions: make([]atomic.Int64, task.Keys), value: value}
	existing := get(client, all.prefix, etcd.WithPrefix(), etcd.WithKeysOnly()).Kvs
	for number, object := range existing {
		all.revisions[number].Store(object.ModRevision)
	}
	if len(existing) == 0 {
		forEach(task.Keys, task.Clients, func(number int) { all.update(client, number) })
	}
	all.written.Store(0)
	return all
}

// update writes an object if it has not changed since it was last seen, and reads it otherwise.
func (all *objects) update(client *etcd.Client, number int) {
	key, known := keyOf(all.prefix, number), &all.revisions[number]
	unchanged := etcd.Compare(etcd.ModRevision(key), "=", known.Load())
	response := call(func(ctx context.Context) (*etcd.TxnResponse, error) {
		return client.Txn(ctx).If(unchanged).Then(etcd.OpPut(key, all.value(number))).Else(etcd.OpGet(key)).Commit()
	})
	if response.Succeeded {
		known.Store(response.Header.Revision)
		all.written.Add(1)
	} else {
		known.Store(response.Responses[0].GetResponseRange().Kvs[0].ModRevision)
	}
}

// page reads the objects from `first` on at a revision.
func (all *objects) page(client *etcd.Client, first int, revision int64) {
	end := etcd.WithRange(etcd.GetPrefixRangeEnd(all.prefix))
	found := len(get(client, keyOf(all.prefix, first), end, etcd.WithLimit(pageKeys), etcd.WithRev(revision)).Kvs)
	require(found == min(pageKeys, len(all.revisions)-first), "the page at %d has %d objects", first, found)
}

// watch checks that the changes from `first` on arrive in order, and returns the revision of the last one so far.
func (all *objects) watch(client *etcd.Client, first int64) *atomic.Int64 {
	var last atomic.Int64
	last.Store(first - 1)
	responses := client.Watch(context.Background(), all.prefix, etcd.WithPrefix(), etcd.WithPrevKV(), etcd.WithRev(first))
	go func() {
		for response := range responses {
			check(response.Err())
			for _, event := range response.Events {
				require(event.Kv.ModRevision == last.Add(1) && event.PrevKv != nil, "a watch missed a change")
			}
		}
	}()
	return &last
}

// kubernetes updates objects through all members, while each member serves a watch and one lists the objects. The window
// ends when every watch has caught up with it, so a store cannot gain by delaying its events.
func kubernetes(task Task) Figures {
	var clients []*etcd.Client
	for _, url := range task.Members {
		clients = append(clients, task.connect(url, 1)...)
	}
	all := createObjects(clients[0], task, func(number int) string {
		return incompressible(rand.IntN(1<<20), 2048+number*7919%6145)
	})
	created := revision(clients[0])
	var watched []*atomic.Int64
	for _, client := range clients {
		watched = append(watched, all.watch(client, created+1))
	}
	first, listed := rand.IntN(task.Keys)/pageKeys*pageKeys, created // a turn is too short for all pages
	defer inBackground(func() {
		if first == 0 {
			listed = revision(clients[0])
		}
		began := time.Now()
		all.page(clients[0], first, listed)
		if first += pageKeys; first >= task.Keys {
			first = 0
		}
		sleep(pageSeconds - time.Since(began).Seconds())
	})()
	figures, _ := measure(task, task.Clients, func(caller int) {
		all.update(clients[caller%len(clients)], rand.IntN(task.Keys))
	})
	last, stopped := revision(clients[0]), time.Now()
	require(last-created == all.written.Load(), "the revision does not match the number of updates")
	for _, seen := range watched {
		for ; seen.Load() < last; sleep(0.001) {
			require(time.Since(stopped) < callTimeout, "a watch stopped at revision %d of %d", seen.Load(), last)
		}
	}
	figures["seconds"] += time.Since(stopped).Seconds()
	figures["rate"] = figures["done"] / figures["seconds"]
	return figures
}
