"""When the leader of a cluster of `raft.Member`s hands over."""

from contextlib import closing

import pytest

from raft import State
from raft.messages import TimeoutNow
from raft.testing.loop import MILLISECOND
from raft.testing.members import SimulatedCluster


class Nothing(State):
    def apply(self, command):
        pass


def run_job(monkeypatch, cluster, blocked_ms, fsync_ms):
    """Let the leader block its event loop before each of many commands. Return whether it has remained the leader."""
    leader = cluster.leader()
    process = cluster.processes[leader]
    log = cluster.members[leader]._life.directory.log
    save = log.save

    def slow_save(*arguments):
        process.be_busy(fsync_ms * MILLISECOND)
        save(*arguments)

    monkeypatch.setattr(log, "save", slow_save)
    monkeypatch.setattr("raft.fitness.meters.BUSY_SHARE", 2)  # a blocking call uses no CPU time
    for number in range(20):
        process.be_busy(blocked_ms * MILLISECOND)
        cluster.execute(leader, number)
    return cluster.leader() == leader


@pytest.mark.parametrize(
    ("blocked_ms", "fsync_ms", "options", "stays"),
    [(400, 0, {}, True), (0, 300, {}, False), (400, 300, {}, False), (0, 300, {"hand_over_if_unfit": False}, True)],
    ids=["blocking job", "slow disk", "both", "handovers are off"],
)
def test_only_a_slow_disk_moves_the_leadership(monkeypatch, blocked_ms, fsync_ms, options, stays):
    with closing(SimulatedCluster(Nothing, **options)) as cluster:
        assert run_job(monkeypatch, cluster, blocked_ms, fsync_ms) is stays


def test_slow_leader_steps_down_if_its_transfer_fails(monkeypatch):
    with closing(SimulatedCluster(Nothing)) as cluster:
        transport = cluster.listeners[cluster.leader()]
        send = transport.send

        def lose_transfers(messages):
            send([message for message in messages if not isinstance(message, TimeoutNow)])

        monkeypatch.setattr(transport, "send", lose_transfers)
        assert not run_job(monkeypatch, cluster, blocked_ms=0, fsync_ms=300)
