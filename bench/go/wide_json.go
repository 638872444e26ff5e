// The operations of the wide benchmark that use the JSON gateway, with Go's HTTP/1.1 client.
package main

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"strconv"

	"go.etcd.io/etcd/api/v3/mvccpb"
	etcd "go.etcd.io/etcd/client/v3"
)

var web = &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 100}}

type object = map[string]any

type pair struct {
	Key   []byte `json:"key"`
	Value []byte `json:"value,omitempty"`
}

// reply has the fields of all responses that the operations check.
type reply struct {
	Kvs       []pair
	Key       []byte
	Responses []struct{}
	Result    struct {
		TTL     string
		Created bool
		Events  []struct{ Kv pair }
	}
}

func bodyOf(response *http.Response, err error) io.ReadCloser {
	check(err)
	require(response.StatusCode == http.StatusOK, "%s: %s", response.Request.URL, response.Status)
	return response.Body
}

func readAll(body io.ReadCloser) []byte {
	defer body.Close()
	return must(io.ReadAll(body))
}

func (j *job) open(route string, request any) io.ReadCloser {
	return bodyOf(web.Post(j.url+"/v3/"+route, "application/json", bytes.NewReader(must(json.Marshal(request)))))
}

func (j *job) post(route string, request any) (response reply) {
	check(json.Unmarshal(readAll(j.open(route, request)), &response))
	return response
}

func (j *job) postPut(key, value string) {
	j.post("kv/put", pair{[]byte(key), []byte(value)})
}

func (j *job) postRange(request any) (kvs []*mvccpb.KeyValue) {
	for _, kv := range j.post("kv/range", request).Kvs {
		kvs = append(kvs, &mvccpb.KeyValue{Key: kv.Key, Value: kv.Value})
	}
	return kvs
}

func (j *job) jsonGet() step {
	return step{run: func(int) {
		key, number := j.randomKey()
		j.checkData(j.postRange(pair{Key: []byte(key)}), number, 1)
	}}
}

func (j *job) jsonRange() step {
	request := object{"key": []byte(j.sizedPrefix()), "range_end": []byte(etcd.GetPrefixRangeEnd(j.sizedPrefix()))}
	return step{run: func(int) { j.checkData(j.postRange(request), 0, j.Size) }}
}

func (j *job) jsonPut() step {
	return step{after: j.hasWritten(1), run: func(int) {
		number := j.next()
		j.postPut(keyOf(j.Scratch, number), incompressible(number, smallBytes))
	}}
}

func (j *job) jsonPutValue() step {
	return step{after: j.hasLastValue, run: func(int) { j.postPut(j.Scratch, incompressible(j.next(), j.Size)) }}
}

func (j *job) jsonGetValue() step {
	value := incompressible(0, j.Size)
	put(j.client, j.Scratch, value)
	return step{run: func(int) {
		require(string(j.postRange(pair{Key: []byte(j.Scratch)})[0].Value) == value, "a get found a wrong value")
	}}
}

func (j *job) jsonTxnPuts() step {
	return step{after: j.hasWritten(j.Size), run: func(int) {
		var puts []object
		first := j.next() * j.Size
		for number := first; number < first+j.Size; number++ {
			puts = append(puts, object{"request_put": pair{[]byte(keyOf(j.Scratch, number)), []byte(incompressible(number, smallBytes))}})
		}
		require(len(j.post("kv/txn", object{"success": puts}).Responses) == j.Size, "a response is missing")
	}}
}

// jsonWatch puts a key, and waits until all watchers have the event. Each watcher has its own connection.
func (j *job) jsonWatch() step {
	read := func(watch *json.Decoder) (response reply) {
		check(watch.Decode(&response))
		return response
	}
	watches := make([]*json.Decoder, j.Size)
	for i := range watches {
		watches[i] = json.NewDecoder(j.open("watch", object{"create_request": pair{Key: []byte(j.Scratch)}}))
		require(read(watches[i]).Result.Created, "a watch was not created")
	}
	return step{run: func(int) {
		value := incompressible(j.next(), smallBytes)
		j.postPut(j.Scratch, value)
		for _, watch := range watches {
			events := read(watch).Result.Events
			require(len(events) == 1 && string(events[0].Kv.Value) == value, "an event is wrong")
		}
	}}
}

func (j *job) jsonLease() string {
	return strconv.FormatInt(int64(j.newLease()), 10)
}

func (j *job) jsonKeepAlive() step {
	request := object{"ID": j.jsonLease()}
	return step{run: func(int) {
		require(j.post("lease/keepalive", request).Result.TTL == strconv.Itoa(leaseSeconds), "a lease was not renewed")
	}}
}

func (j *job) jsonLock() step {
	request := object{"name": []byte(j.Scratch), "lease": j.jsonLease()}
	return step{after: j.hasWritten(0), run: func(int) {
		key := j.post("lock/lock", request).Key
		require(bytes.HasPrefix(key, []byte(j.Scratch)), "a lock has the key %q", key)
		j.post("lock/unlock", pair{Key: key})
	}}
}

func (j *job) fetch(path, expected string) step {
	return step{run: func(int) {
		require(bytes.Contains(readAll(bodyOf(web.Get(j.url+path))), []byte(expected)), "%s lacks %s", path, expected)
	}}
}

func (j *job) metrics() step { return j.fetch("/metrics", "etcd_server_has_leader 1") }

func (j *job) health() step { return j.fetch("/health", `"true"`) }
