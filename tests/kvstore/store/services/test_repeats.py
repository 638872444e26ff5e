"""A member's checks before it proposes a repeated request must not hide the outcome of the earlier attempt."""

from contextlib import aclosing
from functools import partial
from pathlib import Path

import pytest

from kvstore.client import Client, errors
from kvstore.errors import NO_SPACE
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.tasks_pb2 import Task, TaskSubmitRequest
from tests.kvstore.client.lossy_channel import LossyChannel
from tests.kvstore.store.caller import Caller
from tests.kvstore.store.live import refused
from tests.kvstore.store.services.member import RunningMember
from tests.support.channels import make_channel


async def test_retry_refused_by_the_delete_limit_leaves_the_outcome_unknown(tmp_path: Path) -> None:
    async with RunningMember(tmp_path / "state", max_delete_keys=1) as member, Client(member.url) as other:

        async def refill() -> None:
            await other.put("p/1", "")
            await other.put("p/2", "")

        await other.increment("p/0")  # this also raises the feature level
        async with Client(member.url, make_channel=lambda url: LossyChannel(url, set(), refill)) as client:
            for is_unknown in (True, False):
                with pytest.raises(errors.PreconditionFailed, match="--max-delete-keys") as raised:
                    await client.delete("p/", prefix=True)
                assert raised.value.outcome_unknown == is_unknown


async def test_full_store_returns_the_first_response_to_a_repeated_submit(tmp_path: Path) -> None:
    async with RunningMember(tmp_path / "state") as member, make_channel(member.url) as channel:
        call = Caller(channel)
        submit = TaskSubmitRequest(tasks=[Task(queue="q", name="n")])
        first = await call("Tasks/Submit", submit, "first")
        await call("Maintenance/Alarm", pb.AlarmRequest(action="ACTIVATE", alarm=pb.NOSPACE, memberID=1))
        assert await call("Tasks/Submit", submit, "first") == first
        assert await refused(call("Tasks/Submit", submit, "second")) == NO_SPACE


@pytest.mark.parametrize(
    "writes", [None, pb.TxnRequest(success=[{"request_put": {"key": b"k"}}])], ids=["tasks", "txn"]
)
async def test_full_store_accepts_a_repeated_completion(tmp_path: Path, writes: pb.TxnRequest | None) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client, client.session() as session:
        await client.increment("k")  # this raises the feature level
        await client.tasks.submit([Task(id="first"), Task(id="second")])
        tokens: dict[str, int] = {}
        async with aclosing(aiter(client.tasks.work(session.lease, ["default"], 2))) as stream:
            while len(tokens) < 2:
                tokens |= {one.task.id: one.token for one in (await anext(stream)).attempts}
            complete = partial(client.tasks.complete, txn=writes, tasks=[Task(queue="later")])
            assert (await complete("first", tokens["first"])).completed
            async with make_channel(member.url) as channel:
                alarm = pb.AlarmRequest(action="ACTIVATE", alarm=pb.NOSPACE, memberID=1)
                await Caller(channel)("Maintenance/Alarm", alarm)
            assert (await complete("first", tokens["first"])).completed
            with pytest.raises(errors.NoSpace):
                await complete("second", tokens["second"])
