package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// failover writes and reads on every client while the leader is killed.
func failover(ctx context.Context, t *task) error {
	t.mayLose = true
	var before, all sync.WaitGroup
	killed := make(chan struct{})
	for range t.Clients {
		client, err := t.client()
		if err != nil {
			return err
		}
		before.Add(1)
		all.Go(func() { t.count(t.apart().writeAndRead(ctx, client, before.Done, killed)) })
	}
	before.Wait()
	fmt.Println("kill")
	if _, err := bufio.NewReader(os.Stdin).ReadString('\n'); err != nil {
		return err
	}
	close(killed)
	all.Wait()
	return nil
}

// writeAndRead puts one key after the other and reads them all each time. From its acknowledgement on a key has to be in
// every answer; one whose put failed may be there or not. A watch goes on meanwhile and has to see each of them once. It ends when Count were acknowledged after
// the leader's end.
func (t *task) writeAndRead(ctx context.Context, client *clientv3.Client, ready func(), killed <-chan struct{}) error {
	ready = sync.OnceFunc(ready)
	defer ready()
	watch := client.Watch(ctx, t.Prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	if _, err := next(watch); err != nil {
		return err
	}
	acknowledged, goal, latest := map[string]bool{}, 0, int64(0)
	for number := 0; goal == 0 || len(acknowledged) < goal; number++ {
		once, done := context.WithTimeout(ctx, 5*time.Second)
		revision, failed := t.put(once, client, number)
		if failed == nil {
			acknowledged[t.key(number)], latest = true, revision
		}
		answer, err := client.Get(once, t.Prefix, clientv3.WithPrefix())
		done()
		if err == nil {
			if err := t.complete(answer, acknowledged); err != nil {
				return err
			}
		}
		if ctx.Err() != nil {
			return errors.Join(errors.New("too few writes succeed"), failed, err)
		}
		if len(acknowledged) == t.Count {
			ready()
		}
		select {
		case <-killed:
			killed, goal = nil, len(acknowledged)+t.Count
		default:
		}
	}
	events := newHistory(t)
	for events.revision < latest {
		if err := events.read(watch); err != nil {
			return err
		}
	}
	for key := range acknowledged {
		if !events.seen[key] {
			return errors.New("a watch has missed " + key)
		}
	}
	return nil
}

func (t *task) complete(answer *clientv3.GetResponse, acknowledged map[string]bool) error {
	found := 0
	for _, pair := range answer.Kvs {
		if err := t.fits(pair); err != nil {
			return err
		}
		if acknowledged[string(pair.Key)] {
			found++
		}
	}
	if found < len(acknowledged) {
		return fmt.Errorf("an answer has %d of %d acknowledged writes", found, len(acknowledged))
	}
	return nil
}
