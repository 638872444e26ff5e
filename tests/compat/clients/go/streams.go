package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/mirror"
)

// snapshots saves the whole store and compares it with the checksum that comes last.
func snapshots(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		answer, err := client.SnapshotWithVersion(ctx)
		if err != nil {
			return err
		}
		return t.saved(answer.Snapshot)
	})
}

func (t *task) saved(snapshot io.ReadCloser) error {
	defer snapshot.Close()
	file, err := io.ReadAll(snapshot)
	if err != nil {
		return err
	}
	end := len(file) - sha256.Size
	if end < t.Count*t.Size {
		return fmt.Errorf("a snapshot of %d bytes", len(file))
	}
	if sum := sha256.Sum256(file[:end]); !bytes.Equal(sum[:], file[end:]) {
		return errors.New("the snapshot differs from its checksum")
	}
	return nil
}

// mirrors copies the data as `etcdctl make-mirror` does, and then what changes.
func mirrors(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		syncer, number := mirror.NewSyncer(client, t.Prefix, 0), 0
		pages, failed := syncer.SyncBase(ctx)
		for page := range pages {
			if err := t.same(number, page.Kvs); err != nil {
				return err
			}
			number += len(page.Kvs)
		}
		if err := <-failed; err != nil {
			return err
		}
		if number != t.Count {
			return fmt.Errorf("%d keys", number)
		}
		changes := syncer.SyncUpdates(ctx)
		revision, err := t.put(ctx, client, 0)
		if err != nil {
			return err
		}
		for copied := newHistory(t); copied.revision < revision; {
			if err := copied.read(changes); err != nil {
				return err
			}
		}
		return nil
	})
}
