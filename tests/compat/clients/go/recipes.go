package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// leases keeps a key alive for longer than its lease lasts, then lets go: the key has to go too.
func leases(ctx context.Context, t *task) error {
	const seconds = 2
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		lease, err := client.Grant(ctx, seconds)
		if err != nil {
			return err
		}
		key := fmt.Sprintf("%s%x", t.Prefix, lease.ID)
		put, err := client.Put(ctx, key, "", clientv3.WithLease(lease.ID))
		if err != nil {
			return err
		}
		alive, letGo := context.WithCancel(ctx)
		defer letGo()
		kept, err := client.KeepAlive(alive, lease.ID)
		if err != nil {
			return err
		}
		for until := time.Now().Add(seconds * 1.5 * time.Second); time.Now().Before(until); {
			if _, open := <-kept; !open {
				return fmt.Errorf("lease of %d s lost", lease.TTL)
			}
		}
		answer, err := client.Get(ctx, key)
		if err != nil {
			return err
		}
		if answer.Count != 1 {
			return errors.New("the key went before its lease")
		}
		letGo()
		gone, err := next(client.Watch(ctx, key, clientv3.WithRev(put.Header.Revision+1)))
		if err != nil {
			return err
		}
		if event := gone.Events[0]; event.Type != clientv3.EventTypeDelete {
			return fmt.Errorf("%s instead of its end", event.Type)
		}
		return nil
	})
}

// locks counts under a lock, reading and writing as if nobody else did.
func locks(ctx context.Context, t *task) error {
	counter := t.Prefix + "counter"
	read := func(ctx context.Context, client *clientv3.Client) (int, error) {
		answer, err := client.Get(ctx, counter)
		if err != nil || answer.Count == 0 {
			return 0, err
		}
		return strconv.Atoi(string(answer.Kvs[0].Value))
	}
	err := t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		session, err := concurrency.NewSession(client)
		if err != nil {
			return err
		}
		defer session.Close()
		mutex := concurrency.NewMutex(session, t.Prefix+"lock")
		if err := mutex.Lock(ctx); err != nil {
			return err
		}
		count, err := read(ctx, client)
		if err != nil {
			return err
		}
		if _, err := client.Put(ctx, counter, strconv.Itoa(count+1)); err != nil {
			return err
		}
		return mutex.Unlock(ctx)
	})
	if err != nil {
		return err
	}
	count, err := read(ctx, t.opened[0])
	if err == nil && count != t.finished {
		err = fmt.Errorf("counted %d under %d locks", count, t.finished)
	}
	return err
}

// elections has every candidate win once, and resign when an observer has seen it.
func elections(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		session, err := concurrency.NewSession(client)
		if err != nil {
			return err
		}
		defer session.Close()
		election, name := concurrency.NewElection(session, t.Prefix+"election"), fmt.Sprint(session.Lease())
		if err := election.Campaign(ctx, name); err != nil {
			return err
		}
		observing, enough := context.WithCancel(ctx)
		defer enough()
		leader, open := <-election.Observe(observing)
		if !open || string(leader.Kvs[0].Value) != name {
			return errors.New("another leads than who has won")
		}
		return election.Resign(ctx)
	})
}

// transactions moves money between a few accounts, all at once: none comes from nowhere and none is lost.
func transactions(ctx context.Context, t *task) error {
	const accounts, start = 5, 100
	t.Endpoints = t.Endpoints[:1] // the client reads at a revision that another member need not have yet
	name := func(number int) string { return fmt.Sprintf("%saccount%d", t.Prefix, number) }
	amount := func(stm concurrency.STM, key string) int {
		if value, err := strconv.Atoi(stm.Get(key)); err == nil {
			return value
		}
		return start
	}
	err := t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		from := rand.IntN(accounts)
		to := (from + 1 + rand.IntN(accounts-1)) % accounts
		_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
			left, right := amount(stm, name(from)), amount(stm, name(to))
			stm.Put(name(from), strconv.Itoa(left-1))
			stm.Put(name(to), strconv.Itoa(right+1))
			return nil
		}, concurrency.WithAbortContext(ctx))
		return err
	})
	if err != nil {
		return err
	}
	sum := 0
	_, err = concurrency.NewSTM(t.opened[0], func(stm concurrency.STM) error {
		sum = 0
		for number := range accounts {
			sum += amount(stm, name(number))
		}
		return nil
	}, concurrency.WithAbortContext(ctx))
	if err == nil && sum != accounts*start {
		err = fmt.Errorf("%d in all accounts, not %d", sum, accounts*start)
	}
	return err
}
