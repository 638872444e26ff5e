"""Tests when automatic compaction is due, with a simulated clock, and that the leader of a real cluster runs it."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from kvstore.errors import COMPACTED, TIMEOUT, KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.settings.config import ServerConfig
from kvstore.store.space import compaction as auto_compaction
from kvstore.store.space.compaction import Newest, Periodic, policy
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for

HOUR = 3600.0


def play(chosen: Any, ticks: int, revisions_per_tick: int = 1, begin: int = 1) -> list[tuple[float, int]]:
    """Tick the policy while the revision grows, and return (hour, revision) for each compaction. All of them
    succeed.
    """
    found = []
    for tick in range(ticks):
        now = tick * chosen.seconds
        due = chosen.tick(now, begin + tick * revisions_per_tick)
        if due:
            chosen.done(now, due)
            found.append((round(now / HOUR, 3), due))
    return found


def test_periodic_compaction_retains_the_configured_period() -> None:
    """After five hours, and then every hour, the store is compacted to the newest revision of five hours before."""
    assert Periodic(5 * HOUR, 0.0).seconds == 360
    assert play(Periodic(5 * HOUR, 0.0), 81) == [(5.0, 1), (6.0, 10), (7.0, 20), (8.0, 30)]


def test_short_retention_period_samples_revisions_more_often() -> None:
    short = Periodic(600.0, 0.0)
    assert short.seconds == 60
    assert [revision for _, revision in play(short, 41)] == [1, 10, 20, 30]


def test_periodic_compaction_is_not_repeated_for_the_same_revision() -> None:
    assert play(Periodic(HOUR, 0.0), 100, revisions_per_tick=0, begin=7) == [(1.0, 7)]


def test_failed_compaction_is_retried_at_the_next_tick() -> None:
    chosen = Periodic(HOUR, 0.0)
    due = [chosen.tick(tick * 360.0, tick + 1) for tick in range(13)]
    assert due == [0] * 10 + [1, 1, 2]


def test_revision_mode_retains_the_configured_number_of_revisions() -> None:
    assert Newest(1000).seconds == 300
    assert [revision for _, revision in play(Newest(1000), 5, revisions_per_tick=600)] == [201, 801, 1401]
    assert play(Newest(10), 5, revisions_per_tick=0, begin=11) == [(0.0, 1)]
    assert not play(Newest(10), 5, revisions_per_tick=0, begin=10)


def test_automatic_compaction_is_off_by_default() -> None:
    assert policy(ServerConfig(), 0.0) is None
    assert isinstance(policy(ServerConfig(auto_compaction_retention=60.0), 0.0), Periodic)
    assert isinstance(policy(ServerConfig(auto_compaction_mode="revision", auto_compaction_retention=9), 0.0), Newest)


class FakeReplica:
    def __init__(self, errors: list[KvError | None]) -> None:
        self.proposed: list[int] = []
        self._errors = errors
        self.leads = True
        self.store = SimpleNamespace(current_revision=10)

    def now(self) -> float:
        return 0.0

    async def propose_one(self, op: object, raw: bytes, user: str = "") -> Any:
        self.proposed.append(pb.CompactionRequest.FromString(raw).revision)
        error = self._errors.pop(0)
        if error is not None:
            raise error


async def test_already_compacted_revision_counts_as_success() -> None:
    replica = FakeReplica([TIMEOUT, COMPACTED, None])
    chosen = Newest(1)
    with pytest.raises(KvError):
        await auto_compaction.compact_if_due(replica, chosen)
    await auto_compaction.compact_if_due(replica, chosen)
    assert replica.proposed == [9, 9]
    assert chosen.tick(0.0, 10) == 0


@pytest.mark.slow
@pytest.mark.parametrize("retention", ["1s"])
def test_only_the_leader_runs_automatic_compaction(tmp_path: Path, retention: str) -> None:
    with Cluster(3, tmp_path, flags=[f"--auto-compaction-retention={retention}"]) as cluster:
        leader = cluster.wait_leader()
        kv = cluster.kv()
        for number in range(5):
            kept = kv.Put(pb.PutRequest(key=b"k", value=b"%d" % number)).header.revision

        def compacted() -> bool:
            try:
                kv.Range(pb.RangeRequest(key=b"k", revision=kept - 1))
            except grpc.RpcError as error:
                return error.details() == COMPACTED.message  # type: ignore[attr-defined]
            return False

        wait_for(compacted, "the old revisions go")
        assert kv.Range(pb.RangeRequest(key=b"k", revision=kept)).kvs[0].value == b"4"
        said = [member.name for member in cluster.members if "automatic compaction" in member.log()]
        assert said == [leader.name]
