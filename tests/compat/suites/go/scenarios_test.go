// This file is added to etcd's robustness test, whose runScenario it calls. It runs a named scenario instead of a
// random one, and fails if the validator has skipped a check.
package robustness

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"go.etcd.io/etcd/server/v3/storage/datadir"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	f "go.etcd.io/etcd/tests/v3/robustness/failpoint"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/scenarios"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.etcd.io/raft/v3/raftpb"
)

// All of the suite's faults, by what they need, except the two that need an older release of etcd.
var (
	anywhere = []f.Failpoint{
		f.KillFailpoint, f.RaftBeforeSavePanic, f.RaftAfterSavePanic, f.RaftBeforeLeaderSendPanic,
		f.RaftBeforeSaveSleep, f.RaftAfterSaveSleep, f.SleepBeforeSendWatchResponse,
		f.BeforeCommitPanic, f.AfterCommitPanic, f.DefragBeforeCopyPanic, f.DefragBeforeRenamePanic,
		f.BackendBeforePreCommitHookPanic, f.BackendAfterPreCommitHookPanic, f.BackendBeforeStartDBTxnPanic,
		f.BackendAfterStartDBTxnPanic, f.BackendBeforeWritebackBufPanic, f.BackendAfterWritebackBufPanic,
	}
	withPeers = []f.Failpoint{
		f.MemberReplace, f.BlackholePeerNetwork, f.DelayPeerNetwork, f.DropPeerNetwork,
		f.RaftBeforeFollowerSendPanic, f.BeforeApplyOneConfChangeSleep,
	}
	withSnapshot = []f.Failpoint{
		f.BlackholeUntilSnapshot, f.RaftBeforeSaveSnapPanic, f.RaftAfterSaveSnapPanic, f.ApplyBeforeOpenSnapshot,
		f.RaftBeforeApplySnapPanic, f.RaftAfterApplySnapPanic, f.RaftAfterWALReleasePanic,
	}
	withOwnCompaction = []f.Failpoint{
		f.CompactBeforeCommitBatchPanic, f.CompactAfterCommitBatchPanic,
		f.CompactBeforeSetFinishedCompactPanic, f.CompactAfterSetFinishedCompactPanic,
		f.CompactBeforeCommitScheduledCompactPanic, f.CompactAfterCommitScheduledCompactPanic,
	}
)

// all returns the regression scenarios, and then rounds in which each fault meets another traffic or cluster size.
func all(t *testing.T) []scenarios.TestScenario {
	found, bases := scenarios.Regression(t), scenarios.Exploratory(t)
	slices.Reverse(bases) // three members first
	for round := range bases {
		for number, fault := range slices.Concat(withPeers, withSnapshot, withOwnCompaction, anywhere) {
			size := len(bases) / 2
			s := bases[round/size*size+(round+number)%size]
			s.Failpoint = fault
			name := fault.Name()
			switch {
			case slices.Contains(withOwnCompaction, fault):
				s.Profile.Compaction, s.Cluster.PeerProxy, s.Cluster.ServerConfig.CompactionBatchLimit = nil, false, 10
			case s.Cluster.ClusterSize == 1 && !slices.Contains(anywhere, fault):
				continue
			case slices.Contains(withSnapshot, fault):
				s.Cluster.ServerConfig.SnapshotCount, s.Cluster.ServerConfig.SnapshotCatchUpEntries = 50, 100
				name = strings.Replace(name, "PeerNetwork", "UntilSnapshot", 1) // Two faults have the same name.
			}
			s.Name = name + "/" + s.Name
			found = append(found, s)
		}
	}
	return found
}

func TestNames(t *testing.T) {
	for _, s := range all(t) {
		fmt.Println("scenario", s.Name)
	}
}

func TestScenario(t *testing.T) {
	testRunner.BeforeTest(t)
	// Clients that were refused wait 1 s and then 1.6 s before they dial again. They should reach a restarted member.
	WaitAfterFailpoint = 2500 * time.Millisecond
	known := all(t)
	s := known[slices.IndexFunc(known, func(s scenarios.TestScenario) bool { return s.Name == os.Getenv("SCENARIO") })]
	logger := zaptest.NewLogger(t)
	s.Cluster.Logger = logger
	cluster, err := e2e.NewEtcdProcessCluster(t.Context(), t, e2e.WithConfig(&s.Cluster))
	require.NoError(t, err)
	defer forcestopCluster(cluster)
	for _, member := range cluster.Procs {
		if proxy := member.PeerProxy(); proxy != nil {
			go discard(t.Context(), proxy.Error())
		}
	}
	// kvstore deletes compacted rows only if its history may not keep them. That is arranged where the scenario
	// sets a small batch limit in order to interrupt the deletion.
	if kvctl := os.Getenv("KVCTL"); kvctl != "" && s.Cluster.ServerConfig.CompactionBatchLimit < 1000 {
		output, err := exec.Command(kvctl, "--endpoints="+cluster.EndpointsGRPC()[0], "history", "retention", "--size=0").CombinedOutput()
		require.NoError(t, err, string(output))
	}

	unique := s.Traffic.ExpectUniqueRevision()
	directories := report.ServerDataPaths(cluster)
	evidence, err := report.NewTestReport(logger, os.Getenv("RESULTS_DIR"), directories, &report.TrafficDetail{ExpectUniqueRevision: unique})
	require.NoError(t, err)
	unfinished := true // The validator panics at some violations.
	defer func() { require.NoError(t, evidence.Finalize(t.Failed(), unfinished)) }()
	histories := runScenario(t.Context(), t, s, logger, cluster)
	evidence.SetClientReports(histories)
	for _, member := range cluster.Procs {
		if member.IsRunning() {
			t.Log(member.Config().Name, "has logged:\n", strings.Join(member.Logs().Lines(), ""))
		}
	}
	forcestopCluster(cluster)

	logs := slices.Collect(maps.Values(directories))
	if program := os.Getenv("LOG_READER"); program != "" {
		logs = []string{asWAL(t, program, logs)}
	}
	requests, err := report.PersistedRequests(logger, logs)
	require.NoError(t, err)
	// The time limit is the suite's own, and a timeout fails the scenario.
	result := validate.ValidateAndReturnVisualize(logger, validate.Config{ExpectRevisionUnique: unique}, histories, requests, 5*time.Minute)
	require.NoError(t, result.Error())
	for _, check := range []validate.Result{result.Assumptions, result.Linearization.Result, result.Watch, result.Serializable} {
		require.Equal(t, validate.Success, check.Status, "the validator has skipped a check")
	}
	unfinished = false
}

// A peer proxy stops accepting for good after 16 errors that nobody reads, such as dials to a member that is down.
func discard(ctx context.Context, errors <-chan error) {
	for {
		select {
		case <-errors:
		case <-ctx.Done():
			return
		}
	}
}

// asWAL returns a data directory of etcd whose log holds the requests that the program finds in ours.
func asWAL(t *testing.T, program string, directories []string) string {
	var complaints bytes.Buffer
	reader := exec.Command(program, directories...)
	reader.Stderr = &complaints
	output, err := reader.Output()
	require.NoError(t, err, complaints.String())
	var requests [][]byte
	require.NoError(t, json.Unmarshal(output, &requests))

	term, last := uint64(1), uint64(len(requests))
	entries := make([]*raftpb.Entry, last)
	for at, request := range requests {
		index := uint64(at + 1)
		entries[at] = &raftpb.Entry{Term: &term, Index: &index, Data: request}
	}
	directory := t.TempDir()
	log, err := wal.Create(zap.NewNop(), datadir.ToWALDir(directory), nil)
	require.NoError(t, err)
	defer log.Close()
	require.NoError(t, log.Save(&raftpb.HardState{Term: &term, Commit: &last}, entries))
	return directory
}
