// The Go side of the wide benchmark. bench/wide has its rows, and describes the data that the store begins with.
package main

import (
	"bufio"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	etcd "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"
)

const dataPrefix = "/data/"

// Job is one row on one cluster.
type Job struct {
	Operation, Variant string
	Size               int
	Past               int64  // the revision before every tenth key of the data was overwritten
	Scratch            string // a prefix that only this job writes to
}

type job struct {
	Task
	Job
	url     string
	client  *etcd.Client // all callers share its connection
	numbers atomic.Int64
}

// A step is what a row repeats. Only `run` is timed. A step with `before` has one caller.
type step struct {
	before func()
	run    func(caller int)
	after  func() // checks the store after a turn
}

// wide prepares an operation, and then measures a turn for each line of its input.
func wide(task Task) Figures {
	j := &job{Task: task, Job: task.Job, url: task.Members[0]}
	if j.Variant == "follower" {
		j.url = task.Members[1]
	}
	j.client = task.connect(j.url, 1)[0]
	prepare, exists := operations[j.Operation]
	require(exists, "there is no operation %s", j.Operation)
	prepared := prepare(j)
	output := json.NewEncoder(os.Stdout)
	check(output.Encode("ready"))
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		check(output.Encode(j.turn(prepared)))
	}
	return nil
}

// turn returns the number of steps, and the seconds and CPU seconds that they took together.
func (j *job) turn(s step) Figures {
	figures, end := Figures{}, time.Now().Add(duration(j.Seconds))
	var done atomic.Int64
	for done.Load() == 0 || time.Now().Before(end) {
		if s.before != nil {
			s.before()
		}
		members, own, began := preciseCPU(j.Pids...), preciseCPU(os.Getpid()), time.Now()
		forEach(j.Clients, j.Clients, func(caller int) {
			for again := true; again; again = s.before == nil && time.Now().Before(end) {
				s.run(caller)
				done.Add(1)
			}
		})
		figures["seconds"] += time.Since(began).Seconds()
		figures["members"] += preciseCPU(j.Pids...) - members
		figures["client"] += preciseCPU(os.Getpid()) - own
	}
	if s.after != nil {
		s.after()
	}
	figures["done"] = float64(done.Load())
	return figures
}

// preciseCPU reads the clocks that clock_getcpuclockid(3) returns, since one step is shorter than a tick in /proc.
func preciseCPU(pids ...int) (seconds float64) {
	for _, pid := range pids {
		var used unix.Timespec
		check(unix.ClockGettime(int32(^pid<<3|2), &used))
		seconds += time.Duration(used.Nano()).Seconds()
	}
	return seconds
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func (j *job) next() int {
	return int(j.numbers.Add(1)) - 1
}

func (j *job) randomKey() (string, int) {
	number := rand.IntN(j.Keys)
	return keyOf(dataPrefix, number), number
}

// sizedPrefix returns the prefix of the first j.Size keys of the data. A size is a power of ten.
func (j *job) sizedPrefix() string {
	return dataPrefix + strings.Repeat("0", 9-len(strconv.Itoa(j.Size)))
}

// checkData checks keys of the data, of which the first has this number.
func (j *job) checkData(kvs []*mvccpb.KeyValue, first, count int) {
	require(len(kvs) == count, "%d keys were read instead of %d", len(kvs), count)
	for i, kv := range kvs {
		number, _ := strconv.Atoi(string(kv.Key[len(dataPrefix):]))
		generation := byte('a')
		if number%10 == 0 && j.Variant != "past" {
			generation = 'b'
		}
		isRight := len(kv.Value) == smallBytes && kv.Value[0] == generation && string(kv.Value[1:9]) == string(kv.Key[len(dataPrefix):])
		if j.Variant == "keys" {
			isRight = len(kv.Value) == 0
		}
		if number != first+i || !isRight { // `require` would allocate its arguments for every key
			check(fmt.Errorf("key %d is wrong: %s = %.9q", first+i, kv.Key, kv.Value))
		}
	}
}

// hasWritten returns a check that the scratch prefix has this many keys for each number that was drawn.
func (j *job) hasWritten(each int) func() {
	return func() {
		count := get(j.client, j.Scratch, etcd.WithPrefix(), etcd.WithCountOnly()).Count
		require(count == j.numbers.Load()*int64(each), "%d keys exist after %d steps", count, j.numbers.Load())
	}
}

var operations = map[string]func(*job) step{
	"get": (*job).get, "range": (*job).scan, "pages": (*job).pages, "count": (*job).count, "newest": (*job).newest,
	"put": (*job).put, "put-value": (*job).putValue, "get-value": (*job).getValue, "delete": (*job).delete,
	"txn-gets": (*job).txnGets, "txn-puts": (*job).txnPuts, "txn-range": (*job).txnRange, "swap": (*job).swap,
	"watch": (*job).watch, "watch-create": (*job).watchCreate, "watch-burst": (*job).watchBurst, "replay": (*job).replay,
	"grant": (*job).grant, "keep-alive": (*job).keepAlive, "time-to-live": (*job).timeToLive, "revoke": (*job).revoke,
	"lock": (*job).lock, "election": (*job).election, "login": (*job).login, "role": (*job).role,
	"status": (*job).status, "members": (*job).members, "hashkv": (*job).hash, "snapshot": (*job).snapshot,
	"compact": (*job).compact, "defrag": (*job).defragment,

	"json-get": (*job).jsonGet, "json-range": (*job).jsonRange, "json-put": (*job).jsonPut,
	"json-put-value": (*job).jsonPutValue, "json-get-value": (*job).jsonGetValue, "json-txn-puts": (*job).jsonTxnPuts,
	"json-watch": (*job).jsonWatch, "json-keep-alive": (*job).jsonKeepAlive, "json-lock": (*job).jsonLock,
	"json-metrics": (*job).metrics, "json-health": (*job).health,
}
