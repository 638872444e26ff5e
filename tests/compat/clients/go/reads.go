package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const pageLimit = 500 // what Kubernetes asks for

// read asks for all of the data in one answer.
func read(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		answer, err := client.Get(ctx, t.Prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		return t.whole(answer)
	})
}

// readCancelled gives up on answers that are on their way: the whole one after each has to come on the same connection.
func readCancelled(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		hurried, cancel := context.WithTimeout(ctx, rand.N(50*time.Millisecond))
		defer cancel()
		_, _ = client.Get(hurried, t.Prefix, clientv3.WithPrefix())
		answer, err := client.Get(ctx, t.Prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		return t.whole(answer)
	})
}

func (t *task) whole(answer *clientv3.GetResponse) error {
	if len(answer.Kvs) != t.Count || answer.Count != int64(t.Count) || answer.More {
		return fmt.Errorf("%d keys of %d, more: %t", len(answer.Kvs), answer.Count, answer.More)
	}
	return t.same(0, answer.Kvs)
}

// readStream has the server choose how much comes in one message (etcd 3.7).
func readStream(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		stream, err := client.GetStream(ctx, t.Prefix, clientv3.WithPrefix())
		if err != nil {
			return err
		}
		answer, err := clientv3.GetStreamToGetResponse(stream)
		if err != nil {
			return err
		}
		return t.whole(answer)
	})
}

// readPages lists as Kubernetes does: page after page, all at the revision of the first.
func readPages(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		from, revision := t.Prefix, int64(0)
		for number := 0; ; {
			page, err := client.Get(ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd(t.Prefix)),
				clientv3.WithLimit(pageLimit), clientv3.WithRev(revision))
			if err != nil {
				return err
			}
			left := t.Count - number
			if len(page.Kvs) != min(pageLimit, left) || page.Count != int64(left) || page.More != (left > pageLimit) {
				return fmt.Errorf("a page of %d of %d keys, more: %t, where %d are left",
					len(page.Kvs), page.Count, page.More, left)
			}
			if err := t.same(number, page.Kvs); err != nil {
				return err
			}
			if !page.More {
				return nil
			}
			number += len(page.Kvs)
			from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
			if revision == 0 {
				revision = page.Header.Revision
			}
		}
	})
}

// readTxn gets the data as the two answers of one transaction.
func readTxn(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		middle := t.key(t.Count / 2)
		answer, err := client.Txn(ctx).
			If(clientv3.Compare(clientv3.Version(middle), "=", 0)).
			Then(clientv3.OpDelete(t.Prefix, clientv3.WithPrefix())).
			Else(
				clientv3.OpGet(t.Prefix, clientv3.WithRange(middle)),
				clientv3.OpGet(middle, clientv3.WithRange(clientv3.GetPrefixRangeEnd(t.Prefix))),
			).Commit()
		if err != nil {
			return err
		}
		if answer.Succeeded || len(answer.Responses) != 2 {
			return fmt.Errorf("succeeded: %t, %d answers", answer.Succeeded, len(answer.Responses))
		}
		var found []*mvccpb.KeyValue
		for _, one := range answer.Responses {
			found = append(found, one.GetResponseRange().Kvs...)
		}
		if len(found) != t.Count {
			return fmt.Errorf("%d keys", len(found))
		}
		return t.same(0, found)
	})
}
