// Workloads of plain puts and gets. All clients connect to the same member.
package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"

	etcd "go.etcd.io/etcd/client/v3"
)

const (
	smallBytes = 256
	putsPerTxn = 100
)

var noise = func() string {
	bytes := make([]byte, 16<<20)
	rand.NewChaCha8([32]byte{}).Read(bytes)
	return string(bytes)
}()

// incompressible returns a value that depends only on its arguments.
func incompressible(number, size int) string {
	start := number * 8209 % (len(noise) - size)
	return noise[start : start+size]
}

func keyOf(prefix string, number int) string {
	return fmt.Sprintf("%s%08d", prefix, number)
}

// keptPrefix returns the prefix of the keys that a workload creates in its first turn, and uses again in the others.
func (task Task) keptPrefix() string {
	return fmt.Sprintf("/go/%s-%d/", task.Workload, task.Keys)
}

// fill creates keys under a new prefix, and returns that.
func fill(client *etcd.Client, count, size int) string {
	return fillPrefix(client, newPrefix(), count, size)
}

func fillPrefix(client *etcd.Client, prefix string, count, size int, options ...etcd.OpOption) string {
	forEach((count+putsPerTxn-1)/putsPerTxn, 8, func(batch int) {
		var operations []etcd.Op
		for number := batch * putsPerTxn; number < min(count, (batch+1)*putsPerTxn); number++ {
			operations = append(operations, etcd.OpPut(keyOf(prefix, number), incompressible(number, size), options...))
		}
		call(func(ctx context.Context) (*etcd.TxnResponse, error) {
			return client.Txn(ctx).Then(operations...).Commit()
		})
	})
	return prefix
}

// fillStore only creates keys, for the measurements of memory and of a restart.
func fillStore(task Task) Figures {
	client := task.connect(task.Members[0], 1)[0]
	found := get(client, fill(client, task.Keys, smallBytes), etcd.WithPrefix(), etcd.WithCountOnly()).Count
	require(found == int64(task.Keys), "%d of %d keys were created", found, task.Keys)
	return Figures{"keys": float64(found)}
}

func puts(task Task) Figures {
	clients, prefix := task.connect(task.Members[0], task.Clients), "/puts"+newPrefix()
	before := revision(clients[0])
	var next atomic.Int64
	figures, total := measure(task, task.Clients, func(caller int) {
		number := int(next.Add(1))
		put(clients[caller], keyOf(prefix, number), incompressible(number, smallBytes))
	})
	moved := revision(clients[0]) - before
	require(moved == total, "the revision moved by %d where %d puts were answered", moved, total)
	return figures
}

func gets(task Task) Figures {
	clients := task.connect(task.Members[0], task.Clients)
	prefix := task.keptPrefix()
	if get(clients[0], keyOf(prefix, 0)).Count == 0 {
		fillPrefix(clients[0], prefix, task.Keys, smallBytes)
	}
	figures, _ := measure(task, task.Clients, func(caller int) {
		number := rand.IntN(task.Keys)
		found := get(clients[caller], keyOf(prefix, number)).Kvs
		require(len(found) == 1 && string(found[0].Value) == incompressible(number, smallBytes), "a get found a wrong value")
	})
	return figures
}
