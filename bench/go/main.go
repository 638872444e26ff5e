// The benchmark's load through etcd's own Go client. bench/go_client.py runs it.
//
// The only argument is a Task as JSON, and the output is one line of JSON with the figures. Every call has a deadline.
// A call that fails or returns the wrong content ends the program with exit code 1, unless the workload counts failures.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"os"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const callTimeout = 60 * time.Second

type Task struct {
	Workload string
	Members  []string // client URLs; most workloads use only the first
	Pids     []int    // of the members, whose CPU time is reported
	Clients  int
	Keys     int // how many keys the workload creates before it measures
	Seconds  float64
	WarmUp   float64
	Rate     float64 // calls per second; 0: each client calls again as soon as it has a response
	Routes   []Route // of the workload "delay"
	Login    *Login  // nil: the cluster has neither TLS nor users

	Paths map[string][]string // of the workload "pauses": the endpoints of each group of clients
	Job   Job                 // of the workload "wide"
}

type Login struct {
	User, Password string
	CA, Cert, Key  string // paths of PEM files
}

type Figures map[string]float64

var workloads = map[string]func(Task) Figures{
	"put":        puts,
	"get":        gets,
	"fill":       fillStore,
	"kubernetes": kubernetes,
	"delay":      delay,
	"pauses":     pauses,
	"wide":       wide,

	"bystander":    bystander,
	"mutex":        storm((*greedy).mutex),
	"transactions": storm((*greedy).transactions),
	"values":       storm((*greedy).values),
	"lists":        storm((*greedy).lists),
	"watchers":     storm((*greedy).watchers),
	"reconnects":   storm((*greedy).reconnects),
	"expiry":       storm((*greedy).expiry),
	"logins":       storm((*greedy).logins),

	"goodput-transactions": goodput((*greedy).transact),
	"goodput-puts":         goodput((*greedy).put),
}

func main() {
	var task Task
	check(json.Unmarshal([]byte(os.Args[1]), &task))
	check(json.NewEncoder(os.Stdout).Encode(workloads[task.Workload](task)))
}

func check(err error) {
	require(err == nil, "%v", err)
}

func require(condition bool, format string, arguments ...any) {
	if !condition {
		fmt.Fprintf(os.Stderr, format+"\n", arguments...)
		os.Exit(1)
	}
}

// call makes one call with a deadline.
func call[T any](method func(context.Context) (T, error)) T {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	response, err := method(ctx)
	check(err)
	return response
}

func (task Task) config(url string) etcd.Config {
	config := etcd.Config{Endpoints: []string{url}, Logger: zap.NewNop()}
	if login := task.Login; login != nil {
		pair, err := tls.LoadX509KeyPair(login.Cert, login.Key)
		check(err)
		authority, err := os.ReadFile(login.CA)
		check(err)
		config.TLS = &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: x509.NewCertPool()}
		config.TLS.RootCAs.AppendCertsFromPEM(authority)
		config.Username, config.Password = login.User, login.Password
	}
	return config
}

// connect opens one connection for each client.
func (task Task) connect(url string, count int) []*etcd.Client {
	config := task.config(url)
	clients := make([]*etcd.Client, count)
	forEach(count, count, func(i int) {
		client, err := etcd.New(config)
		check(err)
		get(client, "connected")
		clients[i] = client
	})
	return clients
}

func get(client *etcd.Client, key string, options ...etcd.OpOption) *etcd.GetResponse {
	return call(func(ctx context.Context) (*etcd.GetResponse, error) { return client.Get(ctx, key, options...) })
}

func put(client *etcd.Client, key, value string) {
	call(func(ctx context.Context) (*etcd.PutResponse, error) { return client.Put(ctx, key, value) })
}

func revision(client *etcd.Client) int64 {
	return get(client, "connected").Header.Revision
}

// newPrefix returns a prefix that no earlier run on the same cluster has used.
func newPrefix() string {
	return fmt.Sprintf("/go/%x/", time.Now().UnixMilli())
}
