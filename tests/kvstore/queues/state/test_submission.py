"""Tests what a successful submission stores, for batches with known IDs and for groups that arrive in parts."""

from collections.abc import AsyncIterator
from itertools import permutations
from pathlib import Path

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import (
    FAILED,
    GroupPart,
    Task,
    TaskCancelRequest,
    TaskSubmitRequest,
    TaskSubmitResponse,
)
from kvstore.queues.services.tasks.write_requests import prepare_submit
from kvstore.queues.state.tasks.commands.staging import IDLE_SECONDS, PART_LOST, submit_part
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.queues.state.tasks.tables.groups import GROUP_TAKEN
from kvstore.store.state.mvcc import schema
from tests.kvstore.queues.state.task_support import Cluster, group, put

GROUP = group("a", "b", "c", "d", "e")


@pytest.fixture
async def old(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path / "s")
    await made.state.apply(FeatureLevel(level=levels.ISOLATION))
    yield made
    made.state.close()


@pytest.fixture
async def cluster(old: Cluster) -> Cluster:
    await old.state.apply(FeatureLevel(level=levels.DELIVERY))
    return old


def tasks(ids: str | tuple[str, ...], **fields: object) -> list[Task]:
    return [Task(id=id_, queue="q", **fields) for id_ in ids]


def stored(cluster: Cluster) -> str:
    return " ".join(one.task.id for one in list_tasks(cluster.state.store, "", 99))


def rows(cluster: Cluster) -> set[bytes]:
    """Return the kinds of task rows in the store."""
    return {row[1:2] for row, _ in cluster.state.store.scan(schema.TASK, schema.after(schema.TASK)).rest()}


async def send(cluster: Cluster, offset: int) -> TaskSubmitResponse:
    request = TaskSubmitRequest(tasks=GROUP[offset : offset + 2], part=GroupPart(group="t", offset=offset))
    prepare_submit(128, request)
    result = await cluster.ask(submit=request)
    if isinstance(result, KvError):
        raise result
    return TaskSubmitResponse.FromString(result.body)


@pytest.mark.parametrize("ids", list(permutations("abc")))
@pytest.mark.parametrize("txn", [None, put(b"k")], ids=["alone", "with a txn"])
async def test_known_task_id_does_not_affect_the_other_tasks_of_its_batch(cluster: Cluster, ids, txn) -> None:
    await cluster.submit(*tasks("a", unique_key="its own"))
    batch = [Task(id=id_, queue="q", unique_key="its own" if id_ == "a" else "") for id_ in ids]
    answers = [await cluster.submit(*batch, txn=txn) for _ in range(2)]
    assert [(tuple(one.ids), one.repeated) for one in answers] == [(ids, False), (ids, True)]
    assert (stored(cluster), cluster.state.store.current_revision) == ("a b c", 2 if txn else 1)


async def test_batch_that_begins_with_a_known_id_is_a_repeat_below_the_feature_level(old: Cluster) -> None:
    await old.submit(*tasks("a"))
    assert (await old.submit(*tasks("ab"))).repeated, "apply must agree with members of the earlier version"


@pytest.mark.parametrize("batch", [tasks("ab", unique_key="k"), tasks("b", keep_ms=1) + tasks("a")])
async def test_repeated_batch_is_recognized_although_one_of_its_tasks_was_pruned(cluster: Cluster, batch) -> None:
    first = await cluster.submit(*batch, txn=put(b"k"))
    await cluster.ask(cancel=TaskCancelRequest(id=batch[0].id))
    await cluster.wait(1)
    again = await cluster.submit(*batch, txn=put(b"k"))
    assert (again.repeated, again.ids, stored(cluster)) == (True, first.ids, "a")
    assert cluster.state.store.current_revision == 2
    await cluster.wait(600)
    assert b"r" not in rows(cluster)


async def test_a_group_cannot_wait_for_a_task_that_exists_already(cluster: Cluster) -> None:
    await cluster.submit(*tasks("a"))
    assert await cluster.ask(submit=TaskSubmitRequest(tasks=GROUP)) == GROUP_TAKEN


@pytest.mark.parametrize("submitter_dies", [False, True])
async def test_a_group_appears_when_its_last_part_is_stored(cluster: Cluster, submitter_dies: bool) -> None:
    await cluster.work(capacity=9)
    for offset in (0, 0, 2, 0, 2):
        assert not (await send(cluster, offset)).group
        await cluster.wait(IDLE_SECONDS - 1)
    assert (stored(cluster), cluster.assigned) == ("", [])
    assert await send(cluster, 4) == TaskSubmitResponse(group="last", pending=4)
    for _ in range(2):
        await (cluster.wait(0) if submitter_dies else send(cluster, 6))
    assert await send(cluster, 4) == TaskSubmitResponse(group="last", repeated=True)
    for delivery in list(cluster.assigned):
        await cluster.complete(delivery)
    assert [one.task_id for one in cluster.assigned] == [*"abcde", "last"]
    await cluster.complete(cluster.assigned[-1])
    await cluster.wait(90_000)
    assert (rows(cluster) & {b"a", b"c", b"t"}, cluster.state.store.task_bytes) == (set(), 0)


async def test_the_parts_of_an_abandoned_group_count_for_the_quota_until_they_are_discarded(cluster: Cluster) -> None:
    await send(cluster, 0)
    with pytest.raises(KvError, match=PART_LOST.message):
        await send(cluster, 4)
    await send(cluster, 2)
    assert cluster.state.store.task_bytes > 0
    for _ in range(3):
        await cluster.wait(IDLE_SECONDS)
        with pytest.raises(KvError, match=PART_LOST.message):
            await send(cluster, 4)
    assert (rows(cluster), cluster.state.store.task_bytes) == ({b"n"}, 0)


async def test_a_user_cannot_add_to_the_staged_group_of_another(cluster: Cluster) -> None:
    await send(cluster, 0)
    rest = TaskSubmitRequest(tasks=GROUP[2:], part=GroupPart(group="t", offset=2))
    assert submit_part(cluster.state.applier.queues.lifecycle, None, rest, "eve") is None
    assert stored(cluster) == ""


async def test_multipart_group_with_a_known_id_adds_no_tasks(cluster: Cluster) -> None:
    await cluster.submit(*group("x"))
    assert [(await send(cluster, offset)).group for offset in (0, 2, 4, 6, 6)] == ["", "", "last", "last", "last"]
    assert (stored(cluster), b"c" in rows(cluster)) == ("last x", False)


async def test_multipart_group_completes_if_the_feature_level_rises_between_its_parts(old: Cluster) -> None:
    assert (await send(old, 0)).ids == ["last", "a"]
    await old.state.apply(FeatureLevel(level=levels.DELIVERY))
    await send(old, 2)
    await send(old, 4)
    assert stored(old) == "a b c d e last"


@pytest.mark.parametrize("is_done", [False, True])
async def test_small_group_with_a_known_id_adds_no_tasks(cluster: Cluster, is_done: bool) -> None:
    await cluster.submit(*group("a", "b"))
    if is_done:
        await cluster.work()
        for attempt in cluster.assigned:
            await cluster.complete(attempt)
    assert (await cluster.submit(*group("a", "b", "c"))).repeated
    assert (await cluster.submit(*group("x", "y"), *tasks("z"))).ids == ["last", "x", "y", "z"]
    assert stored(cluster) == "a b last z"


@pytest.mark.parametrize("taken", "ace")
async def test_a_large_group_cannot_wait_for_a_task_that_exists_already(cluster: Cluster, taken: str) -> None:
    await cluster.submit(*tasks(taken))
    with pytest.raises(KvError, match="would never complete"):  # noqa: PT012
        for offset in (0, 2, 4):
            await send(cluster, offset)
    for _ in range(4):
        await cluster.wait(IDLE_SECONDS)
    assert (stored(cluster), rows(cluster) & {b"a", b"c"}) == (taken, set())


async def test_a_group_fails_if_an_id_is_taken_after_its_part_was_stored(cluster: Cluster) -> None:
    await send(cluster, 0)
    await send(cluster, 2)
    await cluster.submit(*tasks("c"))
    for offset in (4, 6, 6):
        await send(cluster, offset)
    assert cluster.status("last").state == FAILED
    assert "id c" in cluster.status("last").error


async def test_task_in_a_multipart_group_cannot_have_a_unique_key() -> None:
    request = TaskSubmitRequest(tasks=tasks("a", unique_key="k"), part=GroupPart(group="t", offset=2))
    with pytest.raises(KvError, match="unique key"):
        prepare_submit(128, request)
