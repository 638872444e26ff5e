"""Sends valid requests with extreme values. A request that fails in apply would stop every member."""

import os
from random import Random

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from kvstore.embedded import Member
from kvstore.pb import history_pb2, rpc_pb2, tasks_pb2
from kvstore.pb.tasks_pb2_grpc import TasksStub
from tests.support.seed import tries_all

REQUESTS = int(os.environ.get("EXTREMES", "3000" if tries_all() else "1500"))
SERVICES = {tasks_pb2: ["Tasks"], history_pb2: ["History"], rpc_pb2: ["KV", "Lease"]}
METHODS = [
    method
    for module, names in SERVICES.items()
    for name in names
    for method in module.DESCRIPTOR.services_by_name[name].methods
    if not (method.client_streaming or method.server_streaming)
]
YEARS_100 = 100 * 365 * 86_400_000
VALUES = {
    bool: [True],
    int: [1, 1, 2, 3, -1, 255, 1000, 2**31 - 1, 2**32 - 1, YEARS_100, 10**15, 2**63 - 1, -(2**63), 2**64 - 1],
    float: [1.0, 0.001, 1e6, 1e-300, -1.0, float("inf"), float("nan")],
    str: ["a", "a", "a", "b", "b", "c", "\0", "ü" * 64, "x" * 300, "*", "* * * * *", "kvstore/subscription/a"],
    bytes: [b"a", b"a", b"b", b"\0", b"\xff", b"x" * 5000],
}
# These fields are set more often than others, because few requests are valid without them.
USUAL = {"name", "key", "id", "tasks", "subscription", "schedule"}


def fill(message, rng, depth=0):
    fields = message.DESCRIPTOR.fields
    for field in fields:
        if depth > 4 or field.name == "wait" or rng.random() > (0.8 if field.name in USUAL else 2 / (len(fields) + 2)):
            continue
        value = getattr(message, field.name)
        if field.message_type:
            fill(value.add() if field.is_repeated else value, rng, depth + 1)
        elif not field.is_repeated:
            try:
                setattr(message, field.name, rng.choice(VALUES[type(value)]))
            except ValueError:  # the value is out of range for this field
                continue
    return message


def held(channel):
    """Connect briefly as a worker, and return the attempts that are assigned to it."""
    grant = rpc_pb2.LeaseGrantRequest(ID=77, TTL=600).SerializeToString()
    channel.unary_unary("/etcdserverpb.Lease/LeaseGrant").future(grant).code()
    listed = TasksStub(channel).Subscriptions(tasks_pb2.TaskSubscriptionsRequest(), timeout=30).subscriptions
    if any(one.name == "a" and one.is_ordered for one in listed):  # a worker cannot serve an ordered subscription
        TasksStub(channel).DeleteSubscription(tasks_pb2.TaskDeleteSubscriptionRequest(name="a"), timeout=30)
    hello = tasks_pb2.TaskWorkRequest(worker=77, queues=["default", "a", "kvstore/subscription/a"], capacity=20)
    answers = channel.stream_stream("/kvstore.v1.Tasks/Work")(iter([hello.SerializeToString()]), timeout=30)
    attempts = []
    with pytest.raises(grpc.RpcError, match="closed the sending side"):  # noqa: PT012
        for answer in answers:
            attempts += tasks_pb2.TaskWorkResponse.FromString(answer).attempts
    return attempts


@pytest.mark.slow
def test_extreme_requests_cause_no_crash_or_internal_error():
    rng = Random(int(os.environ.get("SEED", "1")))
    accepted = 0
    with Member() as member, grpc.insecure_channel(member.address) as channel:
        for number in range(REQUESTS):
            if number % 100 == 0:
                attempts = held(channel)
            method = rng.choice(METHODS)
            request = fill(GetMessageClass(method.input_type)(), rng)
            if attempts and hasattr(request, "token"):
                attempt = rng.choice(attempts)
                request.id, request.token = attempt.task.id, attempt.token
            path = f"/{method.containing_service.full_name}/{method.name}"
            call = channel.unary_unary(path).future(request.SerializeToString(), timeout=30)
            accepted += call.code() is grpc.StatusCode.OK
            assert member.error is None, f"{path} {request}"
            assert "internal error" not in call.details(), f"{path} {request}"
    assert accepted > REQUESTS // 4


def test_schedule_values_that_would_overflow_are_rejected_or_reset():
    with Member() as member, grpc.insecure_channel(member.address) as channel:
        tasks = TasksStub(channel)
        far = tasks_pb2.TaskSetScheduleRequest(schedule={"name": "a", "every_ms": 10**15})
        assert "100 years" in tasks.SetSchedule.future(far, timeout=30).details(), member.error
        tasks.SetSchedule(
            tasks_pb2.TaskSetScheduleRequest(schedule={"name": "a", "cron": "0 0 1 1 *", "skipped": 2**64 - 1})
        )
        assert tasks.Schedules(tasks_pb2.TaskSchedulesRequest()).schedules[0].skipped == 0
