package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// history is what a watch from the data's beginning has brought.
type history struct {
	task     *task
	seen     map[string]bool
	revision int64
}

func newHistory(t *task) *history { return &history{task: t, seen: map[string]bool{}} }

func (h *history) add(event *clientv3.Event) error {
	if event.Type != clientv3.EventTypePut || event.Kv.ModRevision <= h.revision {
		return fmt.Errorf("%s of %s at %d after %d", event.Type, event.Kv.Key, event.Kv.ModRevision, h.revision)
	}
	h.seen[string(event.Kv.Key)] = true
	h.revision = event.Kv.ModRevision
	return h.task.fits(event.Kv)
}

// read takes the watch's next answer.
func (h *history) read(watch clientv3.WatchChan) error {
	answer, err := next(watch)
	if err != nil {
		return err
	}
	for _, event := range answer.Events {
		if err := h.add(event); err != nil {
			return err
		}
	}
	return nil
}

// complete reads until all of the data were seen.
func (h *history) complete(watch clientv3.WatchChan) error {
	for len(h.seen) < h.task.Count {
		if err := h.read(watch); err != nil {
			return err
		}
	}
	return nil
}

// began is the revision at which the first of the data was written.
func (t *task) began(ctx context.Context, client *clientv3.Client) (int64, error) {
	answer, err := client.Get(ctx, t.Prefix, append(clientv3.WithFirstCreate(), clientv3.WithPrefix())...)
	if err != nil {
		return 0, err
	}
	if len(answer.Kvs) == 0 {
		return 0, errors.New("there are no data")
	}
	return answer.Kvs[0].CreateRevision, nil
}

// next is a watch's next answer.
func next(watch clientv3.WatchChan) (clientv3.WatchResponse, error) {
	answer, open := <-watch
	if !open {
		return answer, errors.New("the watch ended")
	}
	return answer, answer.Err()
}

// catchUp does nothing else, so that it can be timed.
func catchUp(ctx context.Context, t *task) error {
	client, err := t.client()
	if err != nil {
		return err
	}
	first, err := t.began(ctx, client)
	if err != nil {
		return err
	}
	t.start = time.Now()
	return newHistory(t).complete(client.Watch(ctx, t.Prefix, clientv3.WithPrefix(), clientv3.WithRev(first)))
}

// watchPast catches up on all of the data, goes on with what is written then, and asks how far it is.
func watchPast(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		first, err := t.began(ctx, client)
		if err != nil {
			return err
		}
		watch, past := client.Watch(ctx, t.Prefix, clientv3.WithPrefix(), clientv3.WithRev(first)), newHistory(t)
		if err := past.complete(watch); err != nil {
			return err
		}
		latest, err := t.put(ctx, client, 0)
		if err != nil {
			return err
		}
		for past.revision < latest {
			if err := past.read(watch); err != nil {
				return err
			}
		}
		return progress(ctx, client, watch, past.revision)
	})
}

// progress asks until the watch says that it is there. It need not answer while any watch of the stream catches up.
func progress(ctx context.Context, client *clientv3.Client, watch clientv3.WatchChan, revision int64) error {
	again := time.NewTicker(100 * time.Millisecond)
	defer again.Stop()
	for {
		if err := client.RequestProgress(ctx); err != nil {
			return err
		}
		select {
		case answer, open := <-watch:
			if !open || answer.Err() != nil {
				return errors.Join(errors.New("the watch ended"), answer.Err())
			}
			if answer.IsProgressNotify() {
				if answer.Header.Revision < revision {
					return fmt.Errorf("at %d, it says, after an event of %d", answer.Header.Revision, revision)
				}
				return nil
			}
		case <-again.C:
		}
	}
}

// watchNow sees the data, which it writes itself, from now on. So does every client, as each writes its own.
func watchNow(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		own := t.apart()
		watch := client.Watch(ctx, own.Prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		if _, err := next(watch); err != nil {
			return err
		}
		written := make(chan error, 1)
		go func() {
			_, err := own.putAll(ctx, client)
			written <- err
		}()
		for number := 0; number < t.Count; {
			answer, err := next(watch)
			if err != nil {
				return err
			}
			for _, event := range answer.Events {
				if err := own.pair(number, event.Kv); err != nil {
					return err
				}
				number++
			}
		}
		return <-written
	})
}

// watchDelete deletes all of the data, which it writes itself, at once. All are events of one revision with what was
// there before, so they come in one answer, or in fragments of which the client makes one again.
func watchDelete(ctx context.Context, t *task) error {
	return t.everywhere(ctx, func(ctx context.Context, client *clientv3.Client) error {
		own := t.apart()
		written, err := own.putAll(ctx, client)
		if err != nil {
			return err
		}
		options := []clientv3.OpOption{
			clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify(),
			clientv3.WithRev(written + 1), // "from now" would be earlier on a member that is behind
		}
		watches := []clientv3.WatchChan{
			client.Watch(ctx, own.Prefix, options...),
			client.Watch(ctx, own.Prefix, append(options, clientv3.WithFragment())...),
		}
		for _, watch := range watches {
			if _, err := next(watch); err != nil {
				return err
			}
		}
		if _, err := client.Delete(ctx, own.Prefix, clientv3.WithPrefix()); err != nil {
			return err
		}
		for _, watch := range watches {
			answer, err := next(watch)
			if err != nil {
				return err
			}
			if len(answer.Events) != t.Count {
				return fmt.Errorf("%d events in the answer", len(answer.Events))
			}
			for number, event := range answer.Events {
				if event.Type != clientv3.EventTypeDelete || event.PrevKv == nil {
					return fmt.Errorf("%s of %s, before: %t", event.Type, event.Kv.Key, event.PrevKv != nil)
				}
				if err := own.pair(number, event.PrevKv); err != nil {
					return err
				}
			}
		}
		return nil
	})
}
