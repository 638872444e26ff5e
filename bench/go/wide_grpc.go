// The operations of the wide benchmark that use etcd's Go client. Each checks what it gets.
package main

import (
	"context"
	"io"
	"strconv"
	"sync/atomic"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const leaseSeconds = 3600 // no lease expires during a later row

var (
	forever = context.Background() // of streams and sessions; bench/programs.py ends a turn that hangs
	small   = incompressible(0, smallBytes)
)

func (j *job) readOptions(more ...etcd.OpOption) []etcd.OpOption {
	switch j.Variant {
	case "past":
		return append(more, etcd.WithRev(j.Past))
	case "keys":
		return append(more, etcd.WithKeysOnly())
	case "serializable":
		return append(more, etcd.WithSerializable())
	}
	return more
}

func (j *job) commit(when []etcd.Cmp, then ...etcd.Op) *etcd.TxnResponse {
	response := call(func(ctx context.Context) (*etcd.TxnResponse, error) {
		return j.client.Txn(ctx).If(when...).Then(then...).Commit()
	})
	require(response.Succeeded && len(response.Responses) == len(then), "a transaction has failed")
	return response
}

// fillScratch puts j.Size keys under the scratch prefix.
func (j *job) fillScratch(options ...etcd.OpOption) {
	fillPrefix(j.client, j.Scratch, j.Size, smallBytes, options...)
}

func (j *job) newLease() etcd.LeaseID {
	return call(func(ctx context.Context) (*etcd.LeaseGrantResponse, error) { return j.client.Grant(ctx, leaseSeconds) }).ID
}

func (j *job) revokeLease(lease etcd.LeaseID) {
	call(func(ctx context.Context) (*etcd.LeaseRevokeResponse, error) { return j.client.Revoke(ctx, lease) })
}

func (j *job) get() step {
	return step{run: func(int) {
		key, number := j.randomKey()
		j.checkData(get(j.client, key, j.readOptions()...).Kvs, number, 1)
	}}
}

func (j *job) scan() step {
	return step{run: func(int) {
		j.checkData(get(j.client, j.sizedPrefix(), j.readOptions(etcd.WithPrefix())...).Kvs, 0, j.Size)
	}}
}

func (j *job) pages() step {
	page, end := j.Keys/10, etcd.WithRange(keyOf(dataPrefix, j.Size))
	return step{run: func(int) {
		for first := 0; first < j.Size; first += page {
			options := j.readOptions(end, etcd.WithLimit(int64(page)))
			j.checkData(get(j.client, keyOf(dataPrefix, first), options...).Kvs, first, page)
		}
	}}
}

// count counts a prefix. A limit does so too, since its response has the count of the whole range.
func (j *job) count() step {
	option, returned := etcd.WithCountOnly(), 0
	if j.Variant == "limit" {
		option, returned = etcd.WithLimit(10), 10
	}
	return step{run: func(int) {
		response := get(j.client, j.sizedPrefix(), etcd.WithPrefix(), option)
		require(response.Count == int64(j.Size), "%d keys were counted", response.Count)
		j.checkData(response.Kvs, 0, returned)
	}}
}

// newest finds the keys that were overwritten, by sorting or by a filter.
func (j *job) newest() step {
	options := []etcd.OpOption{etcd.WithPrefix(), etcd.WithMinModRev(j.Past + 1)}
	if j.Variant == "sorted" {
		options = []etcd.OpOption{etcd.WithPrefix(), etcd.WithSort(etcd.SortByModRevision, etcd.SortDescend), etcd.WithLimit(int64(j.Size / 10))}
	}
	return step{run: func(int) {
		kvs := get(j.client, j.sizedPrefix(), options...).Kvs
		require(len(kvs) == j.Size/10 && kvs[len(kvs)-1].Value[0] == 'b', "%d wrong keys were selected", len(kvs))
	}}
}

func (j *job) put() step {
	var options []etcd.OpOption
	if j.Variant == "lease" {
		options = append(options, etcd.WithLease(j.newLease()))
	}
	return step{after: j.hasWritten(1), run: func(int) {
		number := j.next()
		call(func(ctx context.Context) (*etcd.PutResponse, error) {
			return j.client.Put(ctx, keyOf(j.Scratch, number), incompressible(number, smallBytes), options...)
		})
	}}
}

func (j *job) hasLastValue() {
	last := incompressible(int(j.numbers.Load())-1, j.Size)
	require(string(get(j.client, j.Scratch).Kvs[0].Value) == last, "the last value is not stored")
}

func (j *job) putValue() step {
	return step{after: j.hasLastValue, run: func(int) { put(j.client, j.Scratch, incompressible(j.next(), j.Size)) }}
}

func (j *job) getValue() step {
	put(j.client, j.Scratch, incompressible(j.next(), j.Size))
	return step{run: func(int) { j.hasLastValue() }}
}

func (j *job) delete() step {
	j.Size = max(j.Size, 1)
	key, options, previous := j.Scratch, []etcd.OpOption{etcd.WithPrefix()}, 0
	if j.Size == 1 {
		key, options = keyOf(j.Scratch, 0), nil
	}
	if j.Variant == "previous" {
		options, previous = append(options, etcd.WithPrevKV()), j.Size
	}
	return step{before: func() { j.fillScratch() }, after: j.hasWritten(0), run: func(int) {
		response := call(func(ctx context.Context) (*etcd.DeleteResponse, error) { return j.client.Delete(ctx, key, options...) })
		require(response.Deleted == int64(j.Size) && len(response.PrevKvs) == previous, "%d keys were deleted", response.Deleted)
	}}
}

func (j *job) txnGets() step {
	var reads []etcd.Op
	for number := range j.Size {
		reads = append(reads, etcd.OpGet(keyOf(dataPrefix, number)))
	}
	return step{run: func(int) {
		for number, response := range j.commit(nil, reads...).Responses {
			j.checkData(response.GetResponseRange().Kvs, number, 1)
		}
	}}
}

func (j *job) txnPuts() step {
	return step{after: j.hasWritten(j.Size), run: func(int) {
		var when []etcd.Cmp
		var then []etcd.Op
		first := j.next() * j.Size
		for number := first; number < first+j.Size; number++ {
			key := keyOf(j.Scratch, number)
			then = append(then, etcd.OpPut(key, incompressible(number, smallBytes)))
			if j.Variant == "compared" {
				when = append(when, etcd.Compare(etcd.CreateRevision(key), "=", 0))
			}
		}
		j.commit(when, then...)
	}}
}

func (j *job) txnRange() step {
	exist := []etcd.Cmp{etcd.Compare(etcd.Version(j.sizedPrefix()), ">", 0).WithPrefix()}
	return step{after: j.hasWritten(1), run: func(int) {
		response := j.commit(exist, etcd.OpGet(j.sizedPrefix(), etcd.WithPrefix()), etcd.OpPut(keyOf(j.Scratch, j.next()), small))
		j.checkData(response.Responses[0].GetResponseRange().Kvs, 0, j.Size)
	}}
}

// swap increments a counter that all callers share, by reading it and a compare-and-swap.
func (j *job) swap() step {
	put(j.client, j.Scratch, "0")
	increment := func(store concurrency.STM) error {
		store.Put(j.Scratch, strconv.Itoa(must(strconv.Atoi(store.Get(j.Scratch)))+1))
		return nil
	}
	return step{
		run: func(int) {
			must(concurrency.NewSTM(j.client, increment))
			j.next()
		},
		after: func() {
			counter := string(get(j.client, j.Scratch).Kvs[0].Value)
			require(counter == strconv.FormatInt(j.numbers.Load(), 10), "an increment was lost")
		},
	}
}

func (j *job) openWatch(ctx context.Context, prefix string, options ...etcd.OpOption) etcd.WatchChan {
	if j.Variant == "previous" {
		options = append(options, etcd.WithPrevKV())
	}
	watch := j.client.Watch(ctx, prefix, append(options, etcd.WithPrefix(), etcd.WithCreatedNotify())...)
	require((<-watch).Created, "a watch was not created")
	return watch
}

// receive waits for exactly this many puts.
func (j *job) receive(watch etcd.WatchChan, count int) {
	for count > 0 {
		events := (<-watch).Events
		require(len(events) > 0 && len(events) <= count, "a watch got %d events while %d were due", len(events), count)
		for _, event := range events {
			hasPrevious := j.Variant == "previous" && event.Kv.Version > 1
			require(len(event.Kv.Value) == smallBytes && (event.PrevKv != nil) == hasPrevious, "an event is wrong")
		}
		count -= len(events)
	}
}

// watch puts a key, and waits until all watchers have the event.
func (j *job) watch() step {
	watches := make([]etcd.WatchChan, max(j.Size, 1))
	for i := range watches {
		watches[i] = j.openWatch(forever, j.Scratch)
	}
	return step{run: func(int) {
		put(j.client, j.Scratch, small)
		for _, watch := range watches {
			j.receive(watch, 1)
		}
	}}
}

func (j *job) watchCreate() step {
	j.openWatch(forever, j.Scratch) // keeps the stream open
	return step{run: func(int) {
		ctx, cancel := context.WithCancel(forever)
		defer cancel()
		j.openWatch(ctx, keyOf(j.Scratch, j.next()))
	}}
}

func (j *job) watchBurst() step {
	j.fillScratch()
	watch := j.openWatch(forever, j.Scratch)
	return step{run: func(int) {
		j.fillScratch()
		j.receive(watch, j.Size)
	}}
}

func (j *job) replay() step {
	return step{run: func(int) {
		ctx, cancel := context.WithCancel(forever)
		defer cancel()
		j.receive(j.openWatch(ctx, dataPrefix, etcd.WithRev(1)), j.Keys+j.Keys/10)
	}}
}

func (j *job) grant() step {
	return step{run: func(int) { j.revokeLease(j.newLease()) }} // revoking fails unless the lease exists
}

func (j *job) keepAlive() step {
	lease := j.newLease()
	return step{run: func(int) {
		response := call(func(ctx context.Context) (*etcd.LeaseKeepAliveResponse, error) {
			return j.client.KeepAliveOnce(ctx, lease)
		})
		require(response.TTL == leaseSeconds, "a lease was renewed for %d s", response.TTL)
	}}
}

func (j *job) timeToLive() step {
	lease := j.newLease()
	var options []etcd.LeaseOption
	if j.Size > 0 {
		j.fillScratch(etcd.WithLease(lease))
		options = append(options, etcd.WithAttachedKeys())
	}
	return step{run: func(int) {
		response := call(func(ctx context.Context) (*etcd.LeaseTimeToLiveResponse, error) {
			return j.client.TimeToLive(ctx, lease, options...)
		})
		require(response.TTL > 0 && len(response.Keys) == j.Size, "a lease has %d s and %d keys", response.TTL, len(response.Keys))
	}}
}

func (j *job) revoke() step {
	var lease etcd.LeaseID
	return step{after: j.hasWritten(0), run: func(int) { j.revokeLease(lease) }, before: func() {
		lease = j.newLease()
		j.fillScratch(etcd.WithLease(lease))
	}}
}

func (j *job) sessions() []*concurrency.Session {
	sessions := make([]*concurrency.Session, j.Clients)
	for i := range sessions {
		sessions[i] = must(concurrency.NewSession(j.client, concurrency.WithTTL(leaseSeconds)))
	}
	return sessions
}

func (j *job) lock() step {
	sessions := j.sessions()
	var token atomic.Int64
	return step{after: j.hasWritten(0), run: func(caller int) {
		mutex := concurrency.NewMutex(sessions[caller], j.Scratch)
		check(mutex.Lock(forever))
		granted := mutex.Header().Revision
		require(token.Swap(granted) < granted, "a lock was granted out of order")
		check(mutex.Unlock(forever))
	}}
}

func (j *job) election() step {
	election := concurrency.NewElection(j.sessions()[0], j.Scratch)
	return step{after: j.hasWritten(0), run: func(int) {
		check(election.Campaign(forever, "candidate"))
		check(election.Proclaim(forever, "leader"))
		require(string(call(election.Leader).Kvs[0].Value) == "leader", "the leader's value is wrong")
		check(election.Resign(forever))
	}}
}

func (j *job) login() step {
	return step{run: func(int) {
		require(must(j.client.Authenticate(forever, j.Login.User, j.Login.Password)).Token != "", "a login gave no token")
	}}
}

func (j *job) role() step {
	j.Login.User = "root"
	root := j.connect(j.url, 1)[0]
	return step{run: func(int) {
		must(root.RoleAdd(forever, "reader"))
		must(root.RoleGrantPermission(forever, "reader", j.Scratch, "", etcd.PermissionType(etcd.PermRead)))
		require(len(must(root.RoleGet(forever, "reader")).Perm) == 1, "the role lacks its permission")
		must(root.RoleDelete(forever, "reader"))
	}}
}

// status opens a connection for each call, as all of the client's calls to a named member do.
func (j *job) status() step {
	return step{run: func(int) {
		status := must(j.client.Status(forever, j.url))
		require(status.Leader == status.Header.MemberId, "the status names another leader")
	}}
}

func (j *job) members() step {
	return step{run: func(int) {
		require(len(must(j.client.MemberList(forever)).Members) == len(j.Members), "a member is missing")
	}}
}

// hash asks for another revision each time, so that no cached hash is the answer.
func (j *job) hash() step {
	var last uint32
	return step{before: func() { put(j.client, j.Scratch, small) }, run: func(int) {
		hash := must(j.client.HashKV(forever, j.url, 0)).Hash
		require(hash != last, "a put has not changed the hash")
		last = hash
	}}
}

func (j *job) snapshot() step {
	return step{run: func(int) {
		stream := must(j.client.SnapshotWithVersion(forever)).Snapshot
		defer stream.Close()
		require(must(io.Copy(io.Discard, stream)) > int64(j.Keys*smallBytes), "the snapshot is smaller than the values")
	}}
}

func (j *job) compactAll() {
	must(j.client.Compact(forever, revision(j.client), etcd.WithCompactPhysical()))
}

func (j *job) compact() step {
	j.fillScratch()
	j.compactAll()
	return step{before: func() { j.fillScratch() }, run: func(int) { j.compactAll() }, after: func() {
		_, err := j.client.Get(forever, j.Scratch, etcd.WithRev(revision(j.client)-1))
		require(err != nil, "a compacted revision can be read")
	}}
}

// defragment follows a compaction, so that there is space to free.
func (j *job) defragment() step {
	return step{
		before: func() {
			fillPrefix(j.client, j.Scratch, j.Keys/100, smallBytes)
			j.compactAll()
		},
		run:   func(int) { must(j.client.Defragment(forever, j.url)) },
		after: func() { j.get().run(0) },
	}
}
