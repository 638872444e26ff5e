"""A restored or forced cluster issues no number that its lost past, or another restore, may have issued."""

import asyncio
import json
import shutil
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from urllib.request import urlopen

import pytest

from kvstore.client import SyncClient
from kvstore.client.errors import Compacted
from kvstore.common import levels
from kvstore.embedded import Member
from kvstore.errors import KvError
from kvstore.operations.debug.state import open_state
from kvstore.operations.recovery.new_cluster import NO_HOLD, Meter, restore_from
from kvstore.operations.recovery.point_in_time import Target
from kvstore.operations.recovery.rescue import directory_source
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.levels import first_level
from kvstore.store.state.cluster.epochs import BLIND_JUMP, NS_PER_REVISION, jump_target
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.hot_counters import counter_horizon
from kvstore.store.state.mvcc.meta_rows import Epoch
from tests.kvstore.operations.recovery.support import as_after_a_crash, kvctl, restore, running
from tests.kvstore.store.live import Live

HOLD = {"hold_feature_level": "true"}


class Issued(NamedTuple):
    lock: int
    election: int
    attempt: int
    lease: int


def issue(client: SyncClient) -> Issued:
    lease = client.lease_grant(600).id
    with client.lock("lock") as lock:
        lock_token = lock.revision
    with client.election("election") as election:
        election.campaign("me")
        election_token = election.revision
    client.publish("topic", "message")
    with client.consume("group", topic="topic") as messages:
        message = next(iter(messages))
        messages.done(message)
    return Issued(lock_token, election_token, message.token, lease)


def assert_follows(later: Issued, earlier: Issued) -> None:
    assert later.lock > earlier.election
    assert later.attempt > earlier.attempt
    assert later.lease != earlier.lease
    assert max(later[:3]) < 2**53, "JavaScript's numbers must hold it"


def back_up(folder: Path, level: int, monkeypatch: pytest.MonkeyPatch) -> Issued:
    """Leave a copy of a member's directory in `folder / "copy"`, and return what the member has issued afterwards."""
    with monkeypatch.context() as patch:
        if level < levels.NEWEST:
            patch.setattr(first_level, "level_request", lambda *_: FeatureLevel(level=level).SerializeToString())
        with running(folder / "old") as client:
            issue(client)
    shutil.copytree(folder / "old", folder / "copy")
    with running(folder / "old") as client:
        return issue(client)


def stored(data_dir: Path) -> tuple[int, int, Epoch]:
    with closing(open_state(data_dir)) as store:
        return store.feature_level, store.format, store.epoch


@pytest.mark.parametrize("way", ["restored", "forced"])
@pytest.mark.parametrize(("level", "settings"), [(12, {}), (12, HOLD), (11, {}), (11, HOLD)], ids=str)
def test_each_try_issues_higher_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, level: int, settings: dict[str, str]
) -> None:
    """The tries follow each other within a second or two."""
    earlier = back_up(tmp_path, level, monkeypatch)
    epochs = [stored(tmp_path / "copy")[2]]
    for number in range(2):
        if way == "restored":
            data_dir = restore(tmp_path, tmp_path / "copy").data_dir
        else:
            data_dir = shutil.copytree(tmp_path / "copy", tmp_path / f"try-{number}")
            settings = {**settings, "force_new_cluster": "true"}
        with running(data_dir, **settings) as client:
            with pytest.raises(Compacted), client.watch("k", start_revision=earlier.election + 1) as watch:
                watch.next(timeout=10)
            later = issue(client)
        assert_follows(later, earlier)
        earlier = later
        epochs.append(stored(data_dir)[2])

    keeps_level = level == 11 and (way == "forced" or "hold_feature_level" in settings)
    new_level = 11 if keeps_level else 12
    assert stored(data_dir)[:2] == (new_level, schema.LEVEL_FORMATS[new_level])
    assert len({epoch.origin for epoch in epochs if epoch.origin}) == 1
    assert len({epoch.id for epoch in epochs}) == (1 if keeps_level else 3)


def test_older_backup_is_restored_above_a_cluster_that_was_restored_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = back_up(tmp_path, 12, monkeypatch)
    data_dir = tmp_path / "copy"
    for source in (None, None, tmp_path / "copy"):
        data_dir = restore(tmp_path, source or data_dir).data_dir
        with running(data_dir) as client:
            later = issue(client)
        assert_follows(later, earlier)
        earlier = later


def test_directory_that_is_started_late_jumps_past_one_that_was_restored_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up(tmp_path, 12, monkeypatch)
    first, second = (restore(tmp_path, tmp_path / "copy").data_dir for _ in range(2))
    with running(second) as client:
        earlier = issue(client)
    with running(first) as client:
        assert_follows(issue(client), earlier)


def test_crash_after_the_jump_replays_the_same_jump(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    back_up(tmp_path, 12, monkeypatch)
    data_dir = restore(tmp_path, tmp_path / "copy").data_dir
    with running(data_dir) as client:
        revision = client.put("k", "v").header.revision
        crashed = as_after_a_crash(data_dir, tmp_path / "crashed")
    with running(crashed) as client:
        assert client.get("k").kvs[0].mod_revision == revision


def test_restore_of_a_directory_that_has_not_jumped_keeps_its_bump(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up(tmp_path, 12, monkeypatch)
    unstarted = restore(tmp_path, tmp_path / "copy", f"--bump-revision={10**15}", "--mark-compacted").data_dir
    with running(restore(tmp_path, unstarted).data_dir) as client:
        assert 10**15 < issue(client).attempt < 10**15 + 1000


def test_clock_that_is_behind_the_backup_still_gives_higher_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up(tmp_path, 12, monkeypatch)
    ahead = restore(tmp_path, tmp_path / "copy", f"--bump-revision={10**15}", "--mark-compacted").data_dir
    with running(ahead) as client:
        (tmp_path / "file").write_bytes(b"".join(part.blob for part in client.backup()))
        earlier = issue(client)
    with running(restore(tmp_path, tmp_path / "file").data_dir) as client:
        assert_follows(issue(client), earlier)


def test_the_jump_follows_the_clock_unless_that_is_behind() -> None:
    now = time.time_ns()
    by_clock = now // NS_PER_REVISION
    assert jump_target(Epoch(highest_known=by_clock - 1), now) == by_clock
    assert jump_target(Epoch(highest_known=by_clock), now) == by_clock + BLIND_JUMP
    assert jump_target(Epoch(highest_known=1, jump_minimum=by_clock + 7), now) == by_clock + 7


async def test_several_members_below_the_level_wait_while_one_holds_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    earlier = await asyncio.to_thread(back_up, tmp_path, 11, monkeypatch)
    live = Live(tmp_path / "restored", 2)
    holder, other = members = live.create()
    holder.config = replace(holder.config, hold_feature_level=True)
    for member in members:
        source = directory_source(tmp_path / "copy", Meter(), Target().before_index)
        _, notes = await asyncio.to_thread(restore_from, member.config, source)
        assert NO_HOLD in notes
        assert stored(member.config.data_dir)[:2] == (11, schema.LEVEL_FORMATS[12]), "0.7 must not open it"

    put = PutRequest(key=b"k").SerializeToString()
    try:
        await asyncio.gather(*[member.start() for member in members])
        async with asyncio.timeout(60):
            while not all("without --hold-feature-level" in member.server.floor.problem for member in members):
                await asyncio.sleep(0.02)
        with pytest.raises(KvError, match="waiting for feature level 12"):
            await other.server.replica.propose_one(Op.PUT, put)

        await holder.stop()
        holder.config = replace(holder.config, hold_feature_level=False)
        await holder.start()
        await asyncio.wait_for(asyncio.gather(*[member.server.replica.published.wait() for member in members]), 60)
        assert (await other.server.replica.propose_one(Op.PUT, put)).revision > earlier.election
    finally:
        await live.__aexit__()


def test_revision_after_a_jump_is_exact_in_json_metrics_and_kvctl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    back_up(tmp_path, 12, monkeypatch)
    with Member(restore(tmp_path, tmp_path / "copy").data_dir) as member, SyncClient(member.address) as client:
        first, last = (client.put("k", value).header.revision for value in ("first", "last"))
        with urlopen(f"http://{member.address}/v3/kv/range", b'{"key": "aw==", "revision": %d}' % first) as response:
            assert json.load(response)["kvs"][0]["mod_revision"] == str(first)
        with urlopen(f"http://{member.address}/metrics") as response:
            samples = dict(line.rpartition(" ")[::2] for line in response.read().decode().splitlines())
        assert float(samples["etcd_debugging_mvcc_current_revision"]) == last
        code, said = kvctl(f"--endpoints={member.address}", "history", "state", "k", f"--at={first}")
        assert (code, "first" in said, "last" in said) == (0, True, False)


def test_hot_counters_are_found_in_a_history_that_has_a_jump(tmp_path: Path) -> None:
    def count(client: SyncClient) -> None:
        for _ in range(150):
            client.increment("hits/" + "x" * 500)
        client.compact(client.get("k").header.revision)

    with running(tmp_path / "old") as client:
        count(client)
    data_dir = restore(tmp_path, tmp_path / "old").data_dir
    with running(data_dir) as client:
        count(client)
        size = client.history_retention().bytes
    with closing(open_state(data_dir)) as store:
        assert len(counter_horizon(store, limit=size * 3 // 4).keys) > 1
