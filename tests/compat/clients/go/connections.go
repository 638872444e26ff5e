package main

import (
	"bytes"
	"context"
	"errors"
	"math"
	"net"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/keepalive"
)

// slow leaves a watch and a snapshot unread until their windows are full, while the same connection serves others.
func slow(ctx context.Context, t *task) error {
	client, err := t.client(grpc.WithInitialWindowSize(1<<16), grpc.WithInitialConnWindowSize(1<<20))
	if err != nil {
		return err
	}
	watch, err := t.unreadWatch(ctx, client)
	if err != nil {
		return err
	}
	snapshot, err := client.SnapshotWithVersion(ctx)
	if err != nil {
		return err
	}
	var last int64
	for range t.Times {
		if last, err = t.put(ctx, client, 0); err != nil {
			return err
		}
		answer, err := client.Get(ctx, t.Prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		if err := t.whole(answer); err != nil {
			return err
		}
		t.count(nil)
	}
	for past := newHistory(t); past.revision < last; {
		answer, err := watch.Recv()
		if err != nil {
			return err
		}
		if answer.Canceled {
			return errors.New("the watch was cancelled: " + answer.CancelReason)
		}
		for _, event := range answer.Events {
			if err := past.add((*clientv3.Event)(event)); err != nil {
				return err
			}
		}
	}
	return t.saved(snapshot.Snapshot)
}

// unreadWatch watches from the data's beginning. The client's own Watch would read for us.
func (t *task) unreadWatch(ctx context.Context, client *clientv3.Client) (pb.Watch_WatchClient, error) {
	first, err := t.began(ctx, client)
	if err != nil {
		return nil, err
	}
	watch, err := pb.NewWatchClient(client.ActiveConnection()).Watch(ctx, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err != nil {
		return nil, err
	}
	return watch, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{
			Key:           []byte(t.Prefix),
			RangeEnd:      []byte(clientv3.GetPrefixRangeEnd(t.Prefix)),
			StartRevision: first,
		},
	}})
}

// idle reads each time after the client has closed its connections because nobody needed them.
func idle(ctx context.Context, t *task) error {
	t.mayLose = true
	client, err := t.client(grpc.WithIdleTimeout(50 * time.Millisecond))
	if err != nil {
		return err
	}
	for range t.Times {
		answer, err := client.Get(ctx, t.Prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		if err := t.whole(answer); err != nil {
			return err
		}
		connection := client.ActiveConnection()
		for state := connection.GetState(); state != connectivity.Idle; state = connection.GetState() {
			if !connection.WaitForStateChange(ctx, state) {
				return ctx.Err()
			}
		}
		t.count(nil)
	}
	return nil
}

// silent has a watch on which nothing happens until the client has pinged Times times, which is every ten seconds.
func silent(ctx context.Context, t *task) error {
	pings := make(chan struct{}, t.Times)
	client, err := t.client(
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 10 * time.Second}),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
			return &pinging{connection, pings}, err
		}),
	)
	if err != nil {
		return err
	}
	watch := client.Watch(ctx, t.Prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	if _, err := next(watch); err != nil {
		return err
	}
	for range t.Times {
		select {
		case <-pings:
			t.count(nil)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if _, err := t.put(ctx, client, 0); err != nil {
		return err
	}
	answer, err := next(watch)
	if err != nil {
		return err
	}
	return t.pair(0, answer.Events[0].Kv)
}

// pinging tells of each ping that only asks whether the other side is there: a frame of type 6 with eight zeros. Those
// that measure bandwidth have other bytes.
type pinging struct {
	net.Conn
	pings chan<- struct{}
}

func (p *pinging) Write(frames []byte) (int, error) {
	if bytes.Contains(frames, append([]byte{0, 0, 8, 6}, make([]byte, 13)...)) {
		select {
		case p.pings <- struct{}{}:
		default:
		}
	}
	return p.Conn.Write(frames)
}
