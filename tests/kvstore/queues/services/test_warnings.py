"""A call that may lose, skip or repeat something says so, and its correct use causes no warning."""

import asyncio
import warnings
from io import BytesIO
from itertools import product
from pathlib import Path
from typing import Any
from unittest import mock

import grpc.aio
import pytest
from structlog.testing import capture_logs

from kvstore.client import CaughtUp, Client, KvstoreWarning, Message, SyncClient, consumer, errors, txn
from kvstore.client.history import follow_lists
from kvstore.client.logs import warn
from kvstore.client.task_ids import new_id
from kvstore.common.idempotency import warn_of_empty_key
from kvstore.kvctl import mirroring
from kvstore.kvctl.commands.history.export import csv_rows
from kvstore.kvctl.invocation import run_reporting
from kvstore.kvctl.mirroring import Mirror
from kvstore.operations.retention.jobs import SpaceJobs
from kvstore.pb.history_pb2 import FollowRequest
from kvstore.pb.rpc_pb2 import AuthRoleAddRequest, PutRequest
from kvstore.pb.rpc_pb2_grpc import AuthStub, KVStub
from kvstore.pb.tasks_pb2 import Task
from kvstore.rpc import IMPLEMENTATIONS
from kvstore.tasks.change import Change
from tests.kvstore.queues.services.topics import both_kinds, prune, publish, read
from tests.kvstore.store.services.member import RunningMember
from tests.support.channels import make_channel

pytestmark = pytest.mark.filterwarnings("error::UserWarning", "error::pytest.PytestUnraisableExceptionWarning")


async def test_a_lease_ttl_that_is_too_long_is_an_invalid_request(client: Client) -> None:
    with pytest.raises(errors.InvalidRequest) as raised:
        await client.lease_grant(60 * 10**9)
    assert not isinstance(raised.value, errors.RevisionError)  # programs answer that by reading again


async def test_a_wait_for_a_loss_may_begin_after_the_block(client: Client) -> None:
    async with client.lock("a") as lock:
        pass
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(lock.lost(), 0.01)

    async with client.session(ttl=3) as session:
        async with client.lock("a", session=session) as lock:
            pass
        await asyncio.gather(lock.lost(), client.lease_revoke(session.lease))
        assert lock.is_lost


async def test_an_expired_key_is_not_streamed(member: RunningMember, client: Client) -> None:
    await client.put("a/1", ttl=1)
    await client.put("a/1", keep_ttl=True)
    revision = (await client.put("a/2")).header.revision
    member.server.clock += 100
    await client.lease_grant(60)  # this moves the log's time on, and deletes no expired key
    assert [kv.key async for kv in client.get_stream("a/", prefix=True)] == [b"a/2"]
    assert [kv.key async for kv in client.get_stream("a/1")] == []
    assert len([kv async for kv in client.get_stream("a/", prefix=True, revision=revision)]) == 2


async def test_writes_make_no_second_request(client: Client) -> None:
    await client.auth.user_add("ann", "secret")
    await client.put("counter", "1")
    with mock.patch.multiple(client._calls, read=None, read_small=None):
        await client.put("a", keep_ttl=True)
        await client.txn(then=[txn.put("b", keep_ttl=True)])
        await client.increment("counter", maximum=2, ttl=60)
        await client.set_user_quota("ann", max_watches=1)
        await client.auth.user_delete("ann")


async def test_wider_readers_fail_for_dropped_messages_unless_they_accept_a_part(
    member: RunningMember, client: Client, limiter: SpaceJobs
) -> None:
    await client.set_topic_limits("orders", max_messages=1)
    await client.put("config")
    await publish(client, range(4))
    await limiter.drop_messages()
    last = await prune(member, client)

    async def history(revision: int) -> None:
        [one async for one in client.history(from_revision=revision, to_revision=revision)]

    async def follow(revision: int, **options: bool) -> None:
        async for one in client.follow(from_revision=revision, **options):
            if isinstance(one, CaughtUp):
                return

    async def state(revision: int, **options: bool) -> None:
        [one async for one in await client.state_at(revision=revision, **options)]

    async def diff(revision: int, **options: bool) -> None:
        [one async for one in await client.diff(from_revision=revision or 1, **options)]

    await history(0)
    await history(last)
    with pytest.warns(UserWarning, match="may be missing"):
        await history(3)
    with pytest.warns(UserWarning, match="may be missing"):
        assert [one async for one in client.history(after=(2, 0))]
    for query in (follow, state, diff):
        await query(0)
        await query(last)
        with pytest.raises(errors.RevisionError, match="may be missing"):
            await query(3)
        with pytest.warns(UserWarning, match="may be missing"):
            await query(3, partial=True)
    for revision in (0, last):
        await client.set_subscription("all", topic="*", from_revision=revision)
    with pytest.warns(UserWarning, match="may be missing"):
        await client.set_subscription("all", topic="*", from_revision=3)
    assert [one async for one in client.history("config", from_revision=2)]


async def test_follow_raises_if_the_revision_has_gone_back(client: Client) -> None:
    with pytest.raises(errors.RevisionError, match="gone back from revision 9"):
        await anext(follow_lists(client._calls, FollowRequest(key=b"a", from_revision=10), 5, warn, seen=9))


@both_kinds
async def test_an_option_that_the_subscription_does_not_take_warns(client: Client, kind: str) -> None:
    await read(client, kind, 0, retries=5, only_new=True)
    await read(client, kind, 0, retries=5, backoff=1, only_new=True)
    with pytest.warns(UserWarning, match="keeps its own retries;"):
        await read(client, kind, 0, retries=7)


async def test_a_new_topic_for_a_group_without_a_seek_warns(client: Client) -> None:
    await client.set_subscription("mail", topic="a")
    await client.set_subscription("mail", topic="a", retries=1)
    await client.set_subscription("mail", topic="b", only_new=True)
    with pytest.warns(UserWarning, match="seek to choose"):
        await client.set_subscription("mail", topic="c")


@both_kinds
async def test_a_second_done_with_other_writes_raises(client: Client, kind: str) -> None:
    await publish(client, range(1))
    async with getattr(client, kind)("mail", topic="orders") as messages:
        message = await anext(aiter(messages))
        for operations in ([txn.put("a")], [txn.put("a")], []):
            assert await messages.done(message, operations)
        with pytest.raises(ValueError, match="already acknowledged"):
            await messages.done(message, [txn.put("b")])


async def test_repeating_done_for_an_earlier_message_does_not_warn(client: Client) -> None:
    await client.txn(then=[txn.message("orders", "", key=key) for key in "ab"])
    async with client.consume("mail", topic="orders") as messages:
        for message in [await anext(aiter(messages)) for _ in "ab"] * 2:
            assert await messages.done(message, [txn.put(message.task)])


@both_kinds
async def test_commits_that_keep_timing_out_are_logged(client: Client, kind: str) -> None:
    await publish(client, range(1))
    async with getattr(client, kind)("mail", topic="orders") as messages:
        message = await anext(aiter(messages))
        target = (type(client.tasks), "complete") if kind == "consume" else (Client, "txn")
        effects = [*[errors.DeadlineExceeded("no response")] * 3, mock.Mock(succeeded=True, completed=True)]
        with mock.patch.object(*target, side_effect=effects), capture_logs() as logs:
            assert await messages.done(message)
    assert [one["reason"] for one in logs if "keeps failing" in one["event"]] == ["no response"]


async def test_ordered_commit_that_keeps_being_refused_is_logged(client: Client) -> None:
    await publish(client, range(1))
    refusal = errors.RateLimited("too many unread messages")
    async with client.subscribe("mail", topic="orders") as messages:
        message = await anext(aiter(messages))
        effects = [refusal, refusal, mock.Mock(succeeded=True)]
        with mock.patch.object(Client, "txn", side_effect=effects), capture_logs() as logs:
            assert await messages.done(message)
    assert [one["reason"] for one in logs if "keeps failing" in one["event"]] == [refusal.message]


async def test_warnings_of_the_blocking_client_name_the_line_of_each_call(member: RunningMember) -> None:
    def blocking() -> None:
        with SyncClient(member.url) as store:
            store.set_subscription("mail", topic="orders")
            list(store.dead_letters("mail", "typo"))
            list(store.dead_letters("mail", "typo"))

    with warnings.catch_warnings(record=True, action="default", category=UserWarning) as caught:
        await asyncio.to_thread(blocking)
    assert [one.filename for one in caught if one.category is KvstoreWarning] == [__file__] * 2


async def test_a_full_append_keeps_the_version_of_its_stream(client: Client) -> None:
    for version in (128, 256):
        assert await client.append("s", *["event"] * 128) == version
        await client.delete("s/", prefix=True)


async def test_an_append_without_access_to_the_version_is_refused(member: RunningMember, client: Client) -> None:
    for user in ("root", "ann"):
        await client.auth.user_add(user, "secret")
        await client.auth.role_add(user)
        await client.auth.user_grant_role(user, user)
    await client.auth.role_grant_permission("ann", "readwrite", "s/", prefix=True)
    await client.auth.enable()
    async with Client(member.url, user="ann", password="secret") as ann:
        with pytest.raises(errors.PermissionDenied, match="kvstore/streams/s"):
            await ann.append("s", "event")
        assert (await ann.get("s/", prefix=True)).count == 0


async def test_kvctl_prints_a_warning_of_the_client(member: RunningMember, capsys: pytest.CaptureFixture[str]) -> None:
    async def look_up(session: Any) -> None:
        await session.client.set_subscription("mail", topic="orders")
        await anext(session.client.dead_letters("mail", "typo"), None)

    assert await asyncio.to_thread(run_reporting, look_up, {"endpoints": member.url}, {}) == 0
    assert capsys.readouterr().err.startswith("warning: skipped: typo")


@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
async def test_an_empty_idempotency_key_is_logged(tmp_path: Path, implementation: str) -> None:
    async with (
        RunningMember(tmp_path / "state", implementation) as member,
        grpc.aio.insecure_channel(member.url.removeprefix("http://")) as channel,
    ):
        calls = [(KVStub(channel).Put, PutRequest(key=b"a")), (AuthStub(channel).RoleAdd, None)]
        for (call, request), key in product(calls, (None, "")):
            warn_of_empty_key.cache_clear()
            with capture_logs() as logs:
                metadata = () if key is None else [("idempotency-key", key)]
                await call(request or AuthRoleAddRequest(name=repr(key)), metadata=metadata)
            assert any("empty idempotency-key" in one["event"] for one in logs) == (key == "")


async def test_a_txn_logs_a_reused_task_unless_its_id_was_chosen(client: Client) -> None:
    tasks = [Task(id="chosen"), Task(id=new_id())]
    for expected in ([], [tasks[1].id]):
        with capture_logs() as logs:
            await client.txn(then=tasks)
        assert [one["task"] for one in logs if "submitted before" in one["event"]] == expected


async def test_a_deletion_is_no_message(client: Client) -> None:
    await client.publish("orders", "1", key="a")
    await client.delete("kvstore/topics/orders/a")
    published, deleted = [one async for one in client.history("kvstore/topics/orders/a")]
    assert Message.of(published).value == b"1"
    with pytest.raises(ValueError, match="not a message"):
        Message.of(deleted)


async def test_done_raises_if_it_may_have_committed_before_a_long_outage(client: Client) -> None:
    lost = errors.Unavailable("the response was lost")
    lost.outcome_unknown = True
    await client.publish("orders", "1")
    async with client.consume("mail", topic="orders") as messages:
        message = await anext(aiter(messages))
        with mock.patch.object(type(client.tasks), "complete", side_effect=[lost, errors.StaleAttempt("gone")] * 2):
            assert not await messages.done(message, [txn.put("a")])
            with mock.patch.object(consumer, "REMEMBERED_SECONDS", 0), pytest.raises(errors.Unavailable) as raised:
                await messages.done(message, [txn.put("a")])
    assert raised.value.outcome_unknown


async def test_grpcio_after_a_fork_is_logged_once(member: RunningMember, caplog: pytest.LogCaptureFixture) -> None:
    with mock.patch("kvstore.rpc._grpcio_pids", set()):
        for pid, expected in ((1, 0), (1, 0), (2, 1), (2, 1)):
            with mock.patch("kvstore.rpc.os", getpid=mock.Mock(return_value=pid)):
                await make_channel(member.url, implementation="grpcio").close()
            assert caplog.text.count("not fork-safe") == expected


async def test_a_merged_write_returns_the_previous_value(client: Client) -> None:
    await client.put("a", "0")
    change = Change()
    change.put("a", "1", prev_kv=True)
    change.put("a", "2")
    result: Any = await client.txn(then=change.operations)
    assert result.responses[0].prev_kv.value == b"0"


async def test_an_id_that_is_not_a_dead_letter_warns(client: Client) -> None:
    await client.set_subscription("mail", topic="orders")
    with pytest.warns(UserWarning, match="typo is not a dead letter"):
        assert not [one async for one in client.dead_letters("mail", "typo")]


async def test_a_split_revision_of_a_mirror_warns(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    await client.txn(then=[txn.put("a/1", ""), txn.put("a/2", "")])
    mirror = Mirror(client, client, b"a/", b"b/", 1)
    revision = await mirror.copy()
    assert "atomically" not in capsys.readouterr().err
    await mirror._replicate([mirroring.Change(revision, kv, True) for kv in (await client.get("a/", prefix=True)).kvs])
    assert "atomically" in capsys.readouterr().err


async def test_altered_csv_cells_are_reported(client: Client, capsys: pytest.CaptureFixture[str]) -> None:
    for value in ("-1", "é", "=1"):
        await client.put("a", value)
        with csv_rows(BytesIO()) as add:
            async for change in client.history("a"):
                add(change)
        assert ("to stay text" in capsys.readouterr().err) == (value == "=1")
