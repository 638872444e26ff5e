"""The requests of workflows as a client sends them: validation, pages of the journal, and quotas."""

import pytest

from kvstore.client import Client, txn
from kvstore.client.errors import InvalidRequest, NotFound, PermissionDenied, PreconditionFailed, QuotaExceeded
from kvstore.common.durations import DURATION_MS_MAX
from kvstore.errors import Code
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.rpc_pb2 import LeaseGrantRequest
from kvstore.store.state.command import Op
from tests.kvstore.queues.services.topics import both_kinds
from tests.kvstore.queues.state.workflows.support import Kind, increment, run, signal, then
from tests.kvstore.store.services.member import RunningMember

STEP = {"kind": Kind.STEP, "key": "a"}


@pytest.fixture
async def member(tmp_path):
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member):
    """A client of a member on which a worker holds the run "r"."""
    await member.server.propose_one(Op.LEASE_GRANT, LeaseGrantRequest(ID=5, TTL=6000).SerializeToString())
    work = pb.TaskCommand(work={"worker": 5, "queues": ["q"], "capacity": 9})
    await member.server.propose_one(Op.TASK, work.SerializeToString())
    async with Client(member.url) as client:
        await client.tasks.submit([run()])
        yield client


def token(member):
    return member.server.tasks.ledger.find("r").number


async def call(client, method, request):
    return await client.tasks._write(lambda endpoint: getattr(endpoint.tasks, method), request, None)


def checkpoint(member, entry=STEP, **more):
    wanted = {"entry": entry, "drop": more.pop("drop", [])}
    return pb.TaskCompleteRequest(id="r", token=token(member), checkpoint=wanted, **more)


async def send(client, value=None):
    await client.txn(then=[txn.signal("r", "go", value)])


async def test_invalid_checkpoints_are_rejected(member, client):
    for request in (
        *[checkpoint(member, STEP | {"kind": kind}) for kind in (Kind.UNKNOWN, 12, Kind.SIGNAL, Kind.CHILD_END)],
        *[checkpoint(member, STEP | {"key": key}) for key in ("", "k" * 129)],
        *[checkpoint(member, STEP | {"wait_ms": wait}) for wait in (-1, DURATION_MS_MAX + 1)],
        *[checkpoint(member, STEP | {"kind": Kind.CHILD}, tasks=[run("a"), run("b")][:count]) for count in (0, 2)],
        checkpoint(member, STEP | {"name": "n" * 1025}),
        checkpoint(member, drop=[1]),
        checkpoint(member, None, drop=range(1001)),
        checkpoint(member, None, drop=[1], tasks=[run("a")]),
        checkpoint(member, None, drop=[1], keys_txn=then(increment())),
    ):
        with pytest.raises(InvalidRequest):
            await call(client, "Complete", request)
        with pytest.raises(InvalidRequest):
            await call(client, "CompleteMany", pb.TaskCompleteManyRequest(attempts=[request]))
    for many in (
        pb.TaskCompleteManyRequest(attempts=[checkpoint(member, None, drop=[1])]),
        pb.TaskCompleteManyRequest(attempts=[checkpoint(member)], is_ack=True),
    ):
        with pytest.raises(InvalidRequest):
            await call(client, "CompleteMany", many)
    assert await client.tasks.journal("r") == []


async def test_client_cannot_set_the_fields_that_the_cluster_sets(member, client):
    forged = {"parent": {"id": "r", "serial": (await client.tasks._journal_page("r", 0)).serial}}
    await client.tasks.submit([pb.Task(id="t", queue="idle", **forged)])
    await client.tasks.cancel("t")
    entry = STEP | {"number": 9, "time_ms": 1, "user": "root", "error": "e" * 5000}
    await call(client, "Complete", checkpoint(member, entry))
    [stored] = (await client.tasks._journal_page("r", 0)).entries
    assert (stored.number, stored.time_ms, stored.user, len(stored.error)) == (1, 1_000_000, "", 4000)


async def test_each_checkpoint_in_complete_many_has_its_own_outcome(member, client):
    step = checkpoint(member, keys_txn=then(increment()))
    stale = pb.TaskCompleteRequest(id="r", token=1, checkpoint=step.checkpoint)
    last = pb.TaskCompleteRequest(id="r", token=token(member))
    response = await call(client, "CompleteMany", pb.TaskCompleteManyRequest(attempts=[step, step, stale, last, step]))
    assert [one.code for one in response.attempts] == [0, 0, Code.FAILED_PRECONDITION, 0, Code.FAILED_PRECONDITION]
    assert ((await client.get("n")).value, len(await client.tasks.journal("r"))) == (b"1", 1)


@pytest.mark.parametrize(("size", "count", "pages"), [(0, 120, [1000, 80]), (300_000, 1, [4, 4, 1])])
async def test_journal_is_read_in_pages(client, size, count, pages):
    for _ in range(9):
        await client.txn(then=[signal(data=bytes(size)).request_signal] * count)
    found = []
    more = True
    while more:
        page = await client.tasks._journal_page("r", sum(found))
        found = [*found, len(page.entries)]
        more = page.more
    assert found == pages
    assert not (await client.tasks._journal_page("r", 2**64 - 1)).entries


async def test_journal_needs_a_run_and_read_permission_on_its_queue(member, client):
    await client.tasks.submit([pb.Task(id="plain", queue="q")])
    with pytest.raises(NotFound):
        await client.tasks.journal("missing")
    with pytest.raises(PreconditionFailed, match="not a workflow run"):
        await client.tasks.journal("plain")
    await client.auth.user_add("root", "secret")
    await client.auth.user_grant_role("root", "root")
    for kind in ("read", "write"):
        await client.auth.role_add(kind)
        await client.auth.role_grant_permission(kind, kind, "kvstore/tasks/q")
        await client.auth.user_add(kind, "secret")
        await client.auth.user_grant_role(kind, kind)
    await client.auth.enable()
    async with (
        Client(member.url, user="read", password="secret") as reader,
        Client(member.url, user="write", password="secret") as writer,
    ):
        await send(writer)
        assert [one.user for one in await reader.tasks.journal("r")] == ["write"]
        for refused in (lambda: send(reader), lambda: writer.tasks.journal("r"), lambda: writer.tasks.journal("plain")):
            with pytest.raises(PermissionDenied):
                await refused()


async def test_signal_can_share_a_txn_with_a_large_read(client):
    await client.txn(then=[txn.get("", prefix=True), txn.signal("r", "go")])
    assert len(await client.tasks.journal("r")) == 1


@both_kinds
async def test_subscriber_sends_a_signal_with_its_acknowledgement(client, kind):
    async with getattr(client, kind)("mail", topic="orders") as messages:
        await client.publish("orders", "1")
        message = await anext(aiter(messages))
        with pytest.raises(NotFound):
            await messages.done(message, [txn.signal("missing", "go")])
        assert await messages.done(message, [txn.signal("r", "go")])
    assert len(await client.tasks.journal("r")) == 1


async def test_backlog_counts_the_journal_of_a_run_until_it_has_finished(member, client, backlog):
    await client.set_prefix_quota("kvstore/tasks/q", max_bytes=9000)
    empty = await backlog()
    await send(client, "x" * 10_000)
    assert 10_000 < await backlog() - empty < 10_200
    await call(client, "Complete", checkpoint(member, STEP | {"data": bytes(10_000)}))
    assert 20_000 < await backlog() - empty < 20_400
    await call(client, "Complete", checkpoint(member, None, drop=[1]))
    assert 10_000 < await backlog() - empty < 10_200
    await client.tasks.complete("r", token(member))
    assert await backlog() == 0


async def test_full_backlog_takes_a_signal_only_if_that_wakes_a_run(member, client, backlog):
    await client.set_prefix_quota("kvstore/tasks/q", max_bytes=300)
    await backlog()
    with pytest.raises(QuotaExceeded, match="backlog"):
        await send(client)
    await client.tasks.fail("r", token(member), is_released=True, suspension=pb.Suspension())
    await send(client)
    assert (await client.tasks.get("r")).state == "running"
