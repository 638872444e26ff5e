// The greedy client and the bystander of bench/storms.py, which describes each storm.
package main

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	retryInterval = time.Second
	shortDeadline = time.Second
	longDeadline  = 10 * time.Second
	stormPrefix   = "/go/storm/"
	stormKeys     = 100_000
)

type attempt func(ctx context.Context, caller int) error

type greedy struct {
	task              Task
	config            etcd.Config
	clients           []*etcd.Client
	succeeded, failed atomic.Int64
}

// storm makes a workload of a function that starts callers. They stop when the program exits.
func storm(start func(*greedy)) func(Task) Figures {
	return func(task Task) Figures {
		g := newGreedy(task)
		start(g)
		task.wait()
		return Figures{"succeeded": float64(g.succeeded.Load()), "failed": float64(g.failed.Load())}
	}
}

func newGreedy(task Task) *greedy {
	g := &greedy{task: task, config: task.config(task.Members[0]), clients: make([]*etcd.Client, task.Clients)}
	if login := task.Login; login != nil {
		// The connections share a token, because a password check for each would take half as long as the storm.
		g.config.Username, g.config.Password = "", ""
		client, err := g.dial(context.Background(), 0)
		check(err)
		defer client.Close()
		g.config.Token = call(func(ctx context.Context) (*etcd.AuthenticateResponse, error) {
			return client.Authenticate(ctx, login.User, login.Password)
		}).Token
	}
	forEach(task.Clients, 16, func(number int) {
		client, err := g.dial(context.Background(), number)
		check(err)
		get(client, "connected")
		g.clients[number] = client
	})
	return g
}

func (g *greedy) dial(ctx context.Context, number int) (*etcd.Client, error) {
	config := g.config
	config.Context = ctx
	config.Endpoints = []string{g.task.Members[number%len(g.task.Members)]}
	return etcd.New(config)
}

func (g *greedy) client(caller int) *etcd.Client {
	return g.clients[caller%len(g.clients)]
}

// ready tells the harness that the set-up is complete, and waits until the harness closes the input.
func ready() {
	fmt.Println("ready")
	_, err := io.ReadAll(os.Stdin)
	check(err)
}

// try makes and counts one attempt, and returns whether it succeeded in time. The first failure is printed.
func (g *greedy) try(method attempt, caller int, deadline time.Time) bool {
	ctx, cancel := context.WithDeadline(context.Background(), deadline)
	defer cancel()
	err := method(ctx, caller)
	if err == nil && time.Now().After(deadline) {
		err = context.DeadlineExceeded
	}
	if err == nil {
		g.succeeded.Add(1)
	} else if g.failed.Add(1) == 1 {
		fmt.Fprintln(os.Stderr, "the greedy client's first failure:", err)
	}
	return err == nil
}

// flood starts callers that call again at once after a success, and a second after the start of a failed attempt.
func (g *greedy) flood(callers int, timeout time.Duration, method attempt) {
	for caller := range callers {
		go func() {
			for {
				began := time.Now()
				if !g.try(method, caller, began.Add(timeout)) {
					time.Sleep(retryInterval - time.Since(began))
				}
			}
		}()
	}
}

func (g *greedy) put(ctx context.Context, caller int) error {
	number := rand.N(stormKeys)
	_, err := g.client(caller).Put(ctx, keyOf(stormPrefix, number), incompressible(number, smallBytes))
	return err
}

func (g *greedy) transact(ctx context.Context, caller int) error {
	first := rand.N(stormKeys)
	operations := make([]etcd.Op, putsPerTxn)
	for i := range operations {
		operations[i] = etcd.OpPut(keyOf(stormPrefix, first+i), incompressible(first+i, 16))
	}
	_, err := g.client(caller).Txn(ctx).Then(operations...).Commit()
	return err
}

func (g *greedy) mutex() {
	mutexes := make([]*concurrency.Mutex, 800)
	forEach(len(mutexes), 50, func(caller int) {
		session, err := concurrency.NewSession(g.client(caller))
		check(err)
		mutexes[caller] = concurrency.NewMutex(session, stormPrefix+"mutex")
	})
	ready()
	g.flood(len(mutexes), time.Hour, func(ctx context.Context, caller int) error {
		if err := mutexes[caller].Lock(ctx); err != nil {
			return err
		}
		return mutexes[caller].Unlock(ctx)
	})
}

func (g *greedy) transactions() {
	ready()
	g.flood(1000, shortDeadline, g.transact)
}

func (g *greedy) values() {
	ready()
	g.flood(200, longDeadline, func(ctx context.Context, caller int) error {
		_, err := g.client(caller).Put(ctx, keyOf(stormPrefix, caller), incompressible(rand.N(stormKeys), 1_000_000))
		return err
	})
}

func (g *greedy) lists() {
	prefix := fill(g.client(0), 5000, 2000)
	ready()
	g.flood(100, longDeadline, func(ctx context.Context, caller int) error {
		_, err := g.client(caller).Get(ctx, prefix, etcd.WithPrefix())
		return err
	})
}

func (g *greedy) watchers() {
	ready()
	for watcher := range 5000 {
		go func() {
			for response := range g.client(watcher).Watch(context.Background(), stormPrefix, etcd.WithPrefix()) {
				g.succeeded.Add(int64(len(response.Events)))
			}
			g.failed.Add(1)
		}()
	}
	g.flood(10, longDeadline, g.put)
}

func (g *greedy) reconnects() {
	ready()
	g.flood(200, longDeadline, func(ctx context.Context, caller int) error {
		client, err := g.dial(ctx, caller)
		if err != nil {
			return err
		}
		defer client.Close()
		_, err = client.Get(ctx, "connected")
		return err
	})
}

func (g *greedy) expiry() {
	ready()
	due := time.Now().Add(duration(g.task.Seconds / 2))
	register := func(ctx context.Context, number int) error {
		lease, err := g.client(number).Grant(ctx, int64(time.Until(due).Seconds())+1)
		if err != nil {
			return err
		}
		_, err = g.client(number).Put(ctx, keyOf(stormPrefix, number), "alive", etcd.WithLease(lease.ID))
		return err
	}
	go forEach(10_000, 200, func(number int) {
		if time.Now().Before(due) {
			g.try(register, number, time.Now().Add(longDeadline))
		}
	})
}

func (g *greedy) logins() {
	ready()
	g.flood(200, longDeadline, func(ctx context.Context, caller int) error {
		_, err := g.client(caller).Authenticate(ctx, g.task.Login.User, g.task.Login.Password)
		return err
	})
}

// bystander holds a lock at each member, and puts and gets there in turns. Its output is that of `pauses`.
func bystander(task Task) Figures {
	all := newProbes()
	for number, url := range task.Members {
		name := fmt.Sprintf("m%d", number+1)
		key := "/go/bystander/" + name
		client := task.connect(url, 1)[0]
		go all.lock("lock."+name, client, key+"/lock")
		next, other := etcd.OpPut(key, "value"), etcd.OpGet(key)
		go all.repeat("calls."+name, func(ctx context.Context) error {
			_, err := client.Do(ctx, next)
			next, other = other, next
			return err
		})
	}
	all.report(2 * len(task.Members))
	return nil
}
