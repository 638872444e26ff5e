package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// key is the name of the data's number-th key. Its value is that name again and again, cut to the size: so every
// program knows what it has to be.
func (t *task) key(number int) string {
	return fmt.Sprintf("%s%05d", t.Prefix, number)
}

func (t *task) value(number int) string {
	key := t.key(number)
	return strings.Repeat(key, t.Size/len(key)+1)[:t.Size]
}

// put writes the number-th key, and returns the revision that did it.
func (t *task) put(ctx context.Context, client *clientv3.Client, number int) (int64, error) {
	answer, err := client.Put(ctx, t.key(number), t.value(number))
	if err != nil {
		return 0, err
	}
	return answer.Header.Revision, nil
}

// putAll returns the last revision of the data.
func (t *task) putAll(ctx context.Context, client *clientv3.Client) (revision int64, err error) {
	for number := 0; number < t.Count && err == nil; number++ {
		revision, err = t.put(ctx, client, number)
	}
	return revision, err
}

// same tells whether these are the pairs of the data from the number-th on.
func (t *task) same(number int, found []*mvccpb.KeyValue) error {
	for _, pair := range found {
		if err := t.pair(number, pair); err != nil {
			return err
		}
		number++
	}
	return nil
}

func (t *task) pair(number int, found *mvccpb.KeyValue) error {
	if key := t.key(number); key != string(found.Key) {
		return fmt.Errorf("%s where %s should be", found.Key, key)
	}
	return t.fits(found)
}

// fits tells whether the value is the one of its key.
func (t *task) fits(found *mvccpb.KeyValue) error {
	key, value := found.Key, found.Value
	if len(value) != t.Size {
		return fmt.Errorf("%s has %d bytes, not %d", key, len(value), t.Size)
	}
	first := min(len(key), len(value))
	if !bytes.Equal(value[:first], key[:first]) || !bytes.Equal(value[first:], value[:len(value)-first]) {
		return fmt.Errorf("%s has the wrong bytes", key)
	}
	return nil
}

// apart is a task with a place of its own for its data.
func (t *task) apart() *task {
	return &task{Prefix: t.Prefix + rand.Text() + "/", Count: t.Count, Size: t.Size}
}
