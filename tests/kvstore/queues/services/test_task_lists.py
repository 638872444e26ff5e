"""Lists of tasks come from an index: they agree with a scan of all tasks, and read only what they return."""

from itertools import product
from random import Random
from unittest.mock import Mock

import pytest

from kvstore.client import Client, errors
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.tasks_pb2 import Task
from kvstore.queues.services.tasks import lists, text_filter
from kvstore.queues.state.tasks.commands import indexing
from kvstore.queues.state.tasks.reads import list_tasks
from kvstore.store.state.command import Op
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until


@pytest.fixture
async def member(tmp_path):
    async with RunningMember(tmp_path / "state") as member:
        yield member


@pytest.fixture
async def client(member):
    async with Client(member.url) as client:
        yield client


async def page(client, **request):
    return await client._calls.read(lambda e: e.tasks.List, pb.TaskListRequest(**request), None)


async def listed(client, **request):
    found = []
    response = pb.TaskListResponse(more=True)
    while response.more:
        response = await page(client, after=response.after, **request)
        found += [one.task.id for one in response.tasks]
    return found


async def command(member, **fields):
    await member.server.propose_one(Op.TASK, pb.TaskCommand(**fields).SerializeToString())


async def fill(member, client):
    """Leave tasks of several names in every state, in two queues. Returns their ids, newest first."""
    rng = Random(1)
    ids = []
    await command(member, work={"worker": (await client.lease_grant(1000)).id, "queues": ["a", "b"], "capacity": 3})
    for number in range(60):
        member.server.clock += 1
        task = Task(id=f"{rng.random():.4f}-{number}", queue=rng.choice("ab"), name=rng.choice("fg"), retries=0)
        task.is_workflow = number % 4 == 0
        task.delay_ms = 10**9 * (number % 7 == 0)
        task.waits_for = int(number % 11 == 0)
        task.payload = b"x" * rng.choice([0, 500])
        ids += (await client.tasks.submit([task])).ids
        held = [(one.task_id, one.number) for one in member.server.tasks.ledger.running.values()]
        if held and number % 2:
            await rng.choice([client.tasks.complete, client.tasks.complete, client.tasks.fail])(*rng.choice(held))
        if number % 9 == 0:
            await client.tasks.cancel(task.id, force=True)
    return ids[::-1]


@pytest.mark.parametrize(
    ("text", "id_", "payload", "matches"),
    [
        ("order-1042", "order-1042", b"", True),
        ("order-1042", "order-10420", b"", False),
        ("1042", "order_1042/000001", b"", True),
        ("18", "18f6074623eb2f45abed264569af4431", b"", False),
        ("1042", "a", b'[[21042,"1042a"],{}]', False),
        ("1042", "a", b'[[21042],{"order":1042}]', True),
        ("1042", "a", rb'[["order\n1042"],{}]', True),
        ("nick", "a", rb'[["\nick"],{}]', False),
        ('Mü "x"', "a", rb'[["M\u00fc \"x\""],{}]', True),
        ("M", "a", rb'[["M\u00fcller"],{}]', False),
        ("default", "a", b'[[],{"django.tasks":{"backend":"default"}}]', False),
        ("ann", "a", b'[[],{"user.name":"ann"}]', True),
        (
            "ann@x.com",
            "a",
            b'[["jo.ann@x.com","jo_ann@x.com","o\'ann@x.com","ann@x.com.au","ann@x.com-a.b"],{}]',
            "partly",
        ),
        ("ann@x.com", "welcome-ann@x.com", b"", "partly"),
        ("ann@x.com", "a", b'[["exports/ann@x.com.csv"],{}]', "partly"),
        ("ann@x.com", "welcome-ann@x.com", b'[["ann@x.com"],{}]', True),
        ("ann@x.com", "joann@x.com", b"", False),
        ("ann@x.com", "a", b'[["Write to Ann@X.com."],{}]', True),
        ("ann@x.com", "a", b"to='ann@x.com'", True),
        ("aB3", "a", b'[["Ab3"],{}]', False),
        ("1042", "a", b"[[1042.5,0.1042,-1042],{}]", "partly"),
        ("1042", "invoice.2026.1042", b"", "partly"),
        ("1042", "a", b'[["550e8400-1042-41d4-a716-446655440000"],{}]', False),
        ("550e8400-1042-41d4-a716-446655440000", "a-550e8400-1042-41d4-a716-446655440000", b"", True),
        ("1042", "a", b'[["invoice.1042.pdf"],{}]', True),
        ("张伟", "a", '[["请联系张伟2次"],{}]'.encode(), "partly"),
        ("张伟", "「张伟」", b"", True),
        ("สม", "สมุด", b"", "partly"),
        ("1042", "a", '[["订单1042号"],{}]'.encode(), True),
        ("orders/7", "a", b"\xff/orders/7", True),
    ],
)
def test_text_matches_whole_words_of_the_id_and_the_arguments(text, id_, payload, matches):
    status = pb.TaskStatus(task=Task(id=id_, payload=payload))
    assert lists._matches(pb.TaskListRequest(text=text), status) == bool(matches)
    assert text_filter.contains(status.task, b"", text, whole=True) == (matches is True)


async def test_deletion_refuses_partial_matches_of_the_text(client):
    for id_ in ("张伟", "张伟明"):
        await client.tasks.submit([Task(id=id_, queue="a", name="f")])
        await client.tasks.cancel(id_)
    for dry_run in (True, False):
        result = await client.tasks.delete_all(text="张伟", dry_run=dry_run)
        assert (result.ids, list(result.reasons)) == (("张伟",), ["张伟明"])
    assert await listed(client, text="张伟") == ["张伟明"]
    assert (await client.tasks.delete("张伟明")).deleted == 1


async def test_each_filter_returns_the_same_tasks_as_a_scan(member, client):
    ids = await fill(member, client)
    tasks = {one.task.id: one for one in list_tasks(member.server.store, "", 1000)}
    assert {one.state for one in tasks.values()} == set(range(1, 8))
    for queue, state, (name, only_workflows) in product(["", "a"], range(8), [("", 0), ("f", 0), ("", 1), ("f", 1)]):
        request = pb.TaskListRequest(queue=queue, state=state, name=name, only_workflows=only_workflows)
        expected = [one for one in ids if lists._matches(request, tasks[one])]
        filters = {"queue": queue, "state": state, "limit": 7}
        assert await listed(client, newest_first=True, name=name, only_workflows=only_workflows, **filters) == expected
        if not (name or only_workflows):
            assert await listed(client, **filters) == sorted(expected)
    since = tasks[ids[20]].submitted_ms
    until = tasks[ids[10]].submitted_ms
    assert await listed(client, since_ms=since, until_ms=until, limit=3) == ids[11:21]
    assert await listed(client, text="17") == [ids[-18]]
    assert (await client._calls.read(lambda e: e.tasks.Names, pb.TaskNamesRequest(), None)).names == ["f", "g"]
    with pytest.raises(errors.InvalidRequest, match="at most 1000 characters"):
        await page(client, text="x" * 1001)
    with pytest.raises(errors.InvalidRequest, match="previous page"):
        await page(client, newest_first=True, after=ids[0])


@pytest.mark.parametrize(
    "wanted", [{"queue": "small"}, {"name": "rare"}, {"only_workflows": True}, {"state": "DELAYED"}]
)
async def test_a_page_reads_only_the_tasks_that_it_returns(client, monkeypatch, wanted):
    await client.tasks.submit([Task(id="z", queue="small", name="rare", is_workflow=True, delay_ms=10**9)])
    await client.tasks.submit([Task() for _ in range(300)])
    monkeypatch.setattr(lists, "read_status", reads := Mock(wraps=lists.read_status))
    monkeypatch.setattr(lists, "list_tasks", None)
    assert await listed(client, newest_first="queue" not in wanted, **wanted) == ["z"]
    assert reads.call_count == 1


async def test_a_user_sees_the_newest_tasks_of_its_own_queues_only(member, client):
    await client.tasks.submit([Task(id=queue, queue=queue, name=queue) for queue in ("a.x", "b.x", "a.y")])
    for user in ("root", "a"):
        await client.auth.user_add(user, "pw")
        await client.auth.role_add(user)
        await client.auth.user_grant_role(user, user)
    await client.auth.role_grant_permission("a", "read", "kvstore/tasks/a.", prefix=True)
    await client.auth.enable()
    async with Client(member.url, user="a", password="pw") as team:
        assert await listed(team, newest_first=True, limit=1) == ["a.y", "a.x"]
        assert not (await page(team, name="b.x")).after
    with pytest.raises(errors.ClientError, match="user name is empty"):
        await page(client, newest_first=True)


@pytest.mark.usefixtures("level_0")
async def test_tasks_from_before_the_upgrade_are_indexed_in_steps(member, client, monkeypatch):
    await member.server.propose_one(Op.FEATURE_LEVEL, FeatureLevel(level=6).SerializeToString())
    monkeypatch.setattr(indexing, "STEP_ROWS", 7)
    monkeypatch.setattr(lists, "INDEX_POLLS", 1)
    monkeypatch.setattr(lists, "POLL_SECONDS", 0)
    ids = await fill(member, client)
    await client.tasks.set_schedule("s", Task(queue="c"), every=10**6)
    await member.raise_level()
    with pytest.raises(errors.UpgradeRequired, match="still indexing"):
        await page(client, newest_first=True)
    while not member.server.tasks.ledger.totals.is_indexed:
        await command(member, index={})
        await client.tasks.set_schedule("s", Task(queue="c", name=str(len(ids))), every=10**6)
        ids += (await client.tasks.submit([Task()])).ids
    assert_index_matches(member.server.store)
    assert sorted(await listed(client, newest_first=True)) == sorted(ids)


async def test_the_start_of_an_attempt_excludes_its_time_in_the_workers_buffer(member, client):
    await command(member, work={"worker": (await client.lease_grant(1000)).id, "queues": ["default"], "capacity": 1})
    await client.tasks.submit([Task(id="t")])
    member.server.clock += 10
    await client.tasks.complete("t", *member.server.tasks.ledger.running, took_ms=3000)
    [status] = (await page(client, newest_first=True)).tasks
    assert (status.started_ms - status.submitted_ms, status.time_ms - status.started_ms) == (7000, 3000)


@pytest.mark.parametrize("headers", [[("", "")], [("a", "1"), ("a", "2")], [("a", "x" * 16384)]])
async def test_invalid_headers_are_refused(client, headers):
    with pytest.raises(errors.InvalidRequest, match="headers"):
        await client.tasks.submit([Task(headers=[{"name": name, "value": value} for name, value in headers])])


async def test_prefix_finds_a_message_whose_id_a_task_had_first(member, client):
    await client.put("order", "1")
    revision = member.server.store.current_revision
    await client.tasks.submit([Task(id=f"mail/{revision}.0")])
    await client.set_subscription("mail", "order", from_revision=revision)
    await until(lambda: len(list_tasks(member.server.store, "", 10)) == 2, "the message's dispatch")

    for prefix in ("ma", f"mail/{revision}"):
        assert len(await listed(client, prefix=prefix)) == 2
