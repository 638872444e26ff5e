"""Tests the calls that a change of users or roles overtakes, between their admission and their apply."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc.aio
import pytest

from kvstore import errors
from kvstore.errors import Code, KvError
from kvstore.pb import keys_pb2, tasks_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.keys_pb2_grpc import KeysStub
from kvstore.pb.rpc_pb2_grpc import AuthStub, KVStub, LeaseStub
from kvstore.pb.tasks_pb2_grpc import TasksStub
from kvstore.queues.services.tasks import service
from kvstore.store.access import REPEATS_MAX
from kvstore.store.requests.proposal import Proposal
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import RunningMember
from tests.support.channels import make_channel

INCREMENT = keys_pb2.IncrementRequest(key=b"count")


class Ann:
    """A user who may read and write all keys, and whose requests a test can have overtaken."""

    def __init__(self, member: RunningMember, channel: Any) -> None:
        self.server = member.server
        self.auth: Any = AuthStub(channel)
        self.kv: Any = KVStub(channel)
        self.keys: Any = KeysStub(channel)
        self.lease: Any = LeaseStub(channel)
        self.tasks: Any = TasksStub(channel)
        self.token: tuple[tuple[str, str], ...] = ()
        # Each of her next proposals comes behind one of these changes, or behind none if the item is None.
        self.changes: list[tuple[Op, Any] | None] = []
        self._propose = self.server.propose
        self.server.propose = self._propose_behind_change  # type: ignore[method-assign]

    async def log_in(self) -> None:
        await self.auth.RoleAdd(pb.AuthRoleAddRequest(name="all"))
        everything = Permission(permType=Permission.READWRITE, key=b"\0", range_end=b"\0")
        await self.auth.RoleGrantPermission(pb.AuthRoleGrantPermissionRequest(name="all", perm=everything))
        for user, role in (("root", "root"), ("ann", "all")):
            await self.auth.UserAdd(pb.AuthUserAddRequest(name=user, password="secret"))
            await self.auth.UserGrantRole(pb.AuthUserGrantRoleRequest(user=user, role=role))
        await self.auth.AuthEnable(pb.AuthEnableRequest())
        login = await self.auth.Authenticate(pb.AuthenticateRequest(name="ann", password="secret"))
        self.token = (("token", login.token),)

    def _propose_behind_change(self, proposals: list[Proposal]) -> None:
        for proposal in proposals:
            if proposal.user == "ann" and self.changes and (change := self.changes.pop(0)):
                op, request = change
                self._propose([Proposal(op, request.SerializeToString(), lambda _: None, "root", auth_revision=1)])
            self._propose([proposal])

    async def call(self, method: Any, request: Any) -> Any:
        try:
            return await method(request, metadata=self.token)
        except grpc.aio.AioRpcError as error:
            return KvError(Code(error.code().value[0]), error.details() or "")

    async def value(self, key: bytes) -> bytes | None:
        response = await self.call(self.kv.Range, pb.RangeRequest(key=key))
        return response.kvs[0].value if response.kvs else None

    async def take_tasks(self, count: int) -> tuple[Any, list[tasks_pb2.TaskCompleteRequest]]:
        """Open a worker's stream, and return it with the completions of its first attempts."""
        lease = await self.call(self.lease.LeaseGrant, pb.LeaseGrantRequest(TTL=60))
        await self.call(self.tasks.Submit, tasks_pb2.TaskSubmitRequest(tasks=[tasks_pb2.Task(name="send")] * count))
        stream = self.tasks.Work(metadata=self.token)
        await stream.write(tasks_pb2.TaskWorkRequest(worker=lease.ID, capacity=count))
        attempts = (await stream.read()).attempts
        return stream, [tasks_pb2.TaskCompleteRequest(id=attempt.task.id, token=attempt.token) for attempt in attempts]


@pytest.fixture
async def ann(member: RunningMember) -> AsyncIterator[Ann]:
    async with make_channel(member.url) as channel:
        ann = Ann(member, channel)
        await ann.log_in()
        yield ann


def new_role(name: str = "other") -> tuple[Op, Any]:
    return Op.AUTH_ROLE_ADD, pb.AuthRoleAddRequest(name=name)


@pytest.mark.parametrize("key", ["", "first"])
async def test_write_is_repeated_and_applied_once(ann: Ann, key: str) -> None:
    if key:
        ann.token += (("idempotency-key", key),)
    ann.changes = [new_role(f"team{number}") for number in range(REPEATS_MAX)]
    assert (await ann.call(ann.keys.Increment, INCREMENT)).value == 1
    assert await ann.value(b"count") == b"1"
    assert not ann.changes
    assert ann.server.waiting_room.lane("/kvstore.v1.Keys/Increment").window.used == 0


async def test_repeats_are_bounded(ann: Ann) -> None:
    ann.changes = [new_role(f"team{number}") for number in range(REPEATS_MAX + 1)]
    assert await ann.call(ann.keys.Increment, INCREMENT) == errors.AUTH_OLD_REVISION
    assert await ann.value(b"count") is None


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ((Op.AUTH_USER_REVOKE_ROLE, pb.AuthUserRevokeRoleRequest(name="ann", role="all")), errors.PERMISSION_DENIED),
        ((Op.AUTH_USER_DELETE, pb.AuthUserDeleteRequest(name="ann")), errors.INVALID_AUTH_TOKEN),
    ],
)
async def test_repeat_checks_the_login_and_the_permissions_anew(ann: Ann, change: Any, error: KvError) -> None:
    revision = ann.server.store.current_revision
    ann.changes = [change]
    assert await ann.call(ann.keys.Increment, INCREMENT) == error
    assert ann.server.store.current_revision == revision


async def test_call_is_not_repeated_once_its_client_has_gone(ann: Ann, monkeypatch: pytest.MonkeyPatch) -> None:
    is_waiting = asyncio.Event()
    has_gone = asyncio.Event()

    async def barrier() -> None:
        is_waiting.set()
        await has_gone.wait()

    monkeypatch.setattr(ann.server.auth._guard, "wait_for_permissions", barrier)
    ann.changes = [new_role()]
    call = ann.keys.Increment(INCREMENT, metadata=ann.token)
    await is_waiting.wait()
    call.cancel()
    await ann.value(b"count")  # the member has now read the cancellation
    has_gone.set()
    await ann.call(ann.kv.Put, pb.PutRequest(key=b"later"))
    assert await ann.value(b"count") is None


async def test_calls_of_etcd_are_not_repeated(ann: Ann) -> None:
    ann.changes = [new_role()]
    assert await ann.call(ann.kv.Put, pb.PutRequest(key=b"a")) == errors.AUTH_OLD_REVISION


async def test_query_is_repeated(ann: Ann, monkeypatch: pytest.MonkeyPatch) -> None:
    visible_schedules = service.visible_schedules  # type: ignore[attr-defined]

    async def overtaken(*arguments: Any) -> Any:
        if "other" not in ann.server.store.auth.roles:
            op, request = new_role()
            await ann.server.propose_one(op, request.SerializeToString(), "root", auth_revision=1)
        return await visible_schedules(*arguments)

    monkeypatch.setattr(service, "visible_schedules", overtaken)
    assert not (await ann.call(ann.tasks.Schedules, tasks_pb2.TaskSchedulesRequest())).schedules


async def test_registration_of_a_worker_is_repeated(ann: Ann) -> None:
    ann.changes = [None, None, new_role()]  # the lease and the task come first
    stream, completions = await ann.take_tasks(1)
    assert len(completions) == 1
    assert not ann.changes
    stream.cancel()


@pytest.mark.parametrize(("applied", "codes"), [(0, [0, 0]), (1, [0, Code.INVALID_ARGUMENT])])
async def test_completions_are_repeated_only_if_none_was_applied(ann: Ann, applied: int, codes: list[int]) -> None:
    stream, completions = await ann.take_tasks(2)
    ann.changes = [*[None] * applied, new_role()]
    response = await ann.call(ann.tasks.CompleteMany, tasks_pb2.TaskCompleteManyRequest(attempts=completions))
    assert [attempt.code for attempt in response.attempts] == codes
    assert not any(attempt.response.repeated for attempt in response.attempts)
    stream.cancel()


@pytest.mark.parametrize(("applied", "failed"), [(0, []), (1, [1])])
async def test_puts_are_repeated_only_if_none_was_applied(ann: Ann, applied: int, failed: list[int]) -> None:
    revision = ann.server.store.current_revision
    ann.changes = [*[None] * applied, new_role()]
    request = keys_pb2.PutManyRequest(keys=[b"a", b"b"], values=[b"1", b"2"], idempotency_keys=["", ""])
    response = await ann.call(ann.keys.PutMany, request)
    assert [failure.position for failure in response.failures] == failed
    assert ann.server.store.current_revision == revision + 2 - len(failed)


async def test_deletion_of_a_subscription_is_not_repeated(ann: Ann) -> None:
    """The member discards the dead letters after the deletion, so a repeat could delete a new subscription."""
    ann.changes = [new_role()]
    request = tasks_pb2.TaskDeleteSubscriptionRequest(name="mail")
    assert await ann.call(ann.tasks.DeleteSubscription, request) == errors.AUTH_OLD_REVISION
