"""Only a request that needs the feature level, and that its user may make, raises it."""

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client, errors, txn
from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.peer_pb2 import FeaturesRequest
from kvstore.pb.tasks_pb2 import Task, TaskCommand
from kvstore.state.command import Op
from tests.kvstore.services.member import RunningMember

NEEDS = {
    "TTLs and increments": lambda client, team: client.increment(f"{team}/n"),
    "keep_ttl": lambda client, team: client.put(f"{team}/k", "", keep_ttl=True),
    "workflows": lambda client, team: client.tasks.submit([Task(queue=team, is_workflow=True)]),
    "the headers of tasks": lambda client, team: client.tasks.submit([Task(queue=team, headers=[{"name": "a"}])]),
}


@pytest.fixture
async def member(level_0, tmp_path):
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        await member.server.propose_one(Op.FEATURE_LEVEL, FeatureLevel(level=2).SerializeToString())
        for user in ("root", "a", "guest"):
            await client.auth.user_add(user, "pw")
            await client.auth.role_add(user)
            await client.auth.user_grant_role(user, user)
        for prefix in ("a/", "kvstore/tasks/a"):
            await client.auth.role_grant_permission("a", "readwrite", prefix, prefix=True)
        await client.auth.enable()
        yield member


@pytest.mark.parametrize("feature", NEEDS)
@pytest.mark.filterwarnings("ignore:keep_ttl found")
async def test_a_denied_request_leaves_the_level_and_a_permitted_one_raises_it(member, feature):
    async with Client(member.url, user="a", password="pw") as client:
        await client.tasks.submit([Task(queue="a")])
        with pytest.raises(errors.PermissionDenied):
            await NEEDS[feature](client, "b")
        assert await client.feature_level() == 2
        with capture_logs() as logs:
            await NEEDS[feature](client, "a")
        assert await client.feature_level() == schema.LEVEL_NEWEST
    assert [(one["user"], one["needed_for"]) for one in logs if "needed_for" in one] == [("a", feature)]
    assert sum("can no longer be rolled back, because a request" in one["event"] for one in logs) == 1


async def test_neither_a_request_for_an_unknown_task_nor_a_query_raises_the_level(member):
    async with Client(member.url, user="a", password="pw") as client:
        for call in (client.txn(then=[txn.signal("order-7", "paid")]), client.tasks.dismiss("no", if_state="done")):
            with pytest.raises(errors.NotFound):
                await call
        found = await client._calls.read(lambda e: e.peers.Features, FeaturesRequest(needed_level=7), None)
        assert (found.level, found.usable_level) == (2, schema.LEVEL_NEWEST)


async def test_a_registration_without_queues_does_not_raise_the_level(member):
    command = TaskCommand(work={"worker": 12345, "capacity": 1, "supplies_limits": True})
    with pytest.raises(KvError, match="must name its queues"):
        await member.server.propose_one(
            Op.TASK, command.SerializeToString(), "guest", member.server.store.auth.revision
        )
    assert member.server.store.feature_level == 2


async def test_an_older_client_may_go_on_after_its_query_but_only_its_request_raises_the_level(member):
    async with Client(member.url, user="a", password="pw") as client:
        found = await client._calls.read(lambda e: e.peers.Features, FeaturesRequest(needed_level=5), None)
        assert (found.level, await client.feature_level()) == (5, 2)
        await NEEDS["workflows"](client, "a")
        assert await client.feature_level() == schema.LEVEL_NEWEST
