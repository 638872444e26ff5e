// This file is added to Kubernetes' package testserver. Its RunEtcd starts the program $STORAGE_SERVER, where the
// original runs etcd inside the test's process.
package testserver

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	t.Helper()
	t.Log("starting a server") // The runner counts only the tests that say this.
	if config == nil {
		autoPortLock.Lock()
		defer autoPortLock.Unlock()
		config = NewTestConfig(t)
	}
	start(t, config)
	client, err := kubernetes.New(clientv3.Config{Endpoints: []string{config.ListenClientUrls[0].String()}, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if _, err := client.KV.Get(ctx, "ready"); err != nil {
		t.Fatal(err)
	}
	// Some tests count the client's reads.
	lists := recorders.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = recorders.NewKVRecorder(client.KV, lists), lists
	return client
}

// start returns when the server listens, because a client that is refused waits a second before it dials again.
func start(t testing.TB, config *embed.Config) {
	clients, peers := config.ListenClientUrls[0], config.ListenPeerUrls[0]
	server := exec.Command(os.Getenv("STORAGE_SERVER"),
		"--data-dir="+config.Dir,
		"--listen-client-urls="+clients.String(),
		"--advertise-client-urls="+clients.String(),
		"--listen-peer-urls="+peers.String(),
		"--initial-advertise-peer-urls="+peers.String(),
		"--initial-cluster="+config.InitialCluster,
		"--unsafe-no-fsync",
		"--log-level=error",
	)
	if config.QuotaBackendBytes != 0 {
		server.Args = append(server.Args, fmt.Sprint("--quota-backend-bytes=", config.QuotaBackendBytes))
	}
	if config.WatchProgressNotifyInterval != 0 {
		server.Args = append(server.Args, fmt.Sprint("--watch-progress-notify-interval=", config.WatchProgressNotifyInterval))
	}
	server.Stderr = os.Stderr
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		server.Process.Kill()
		server.Wait()
	})
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(10 * time.Millisecond) {
		if connection, err := net.Dial("tcp", clients.Host); err == nil {
			connection.Close()
			return
		}
	}
	t.Fatal("the server does not listen")
}
