"""The client's calls that workflows need, on the simulated network. Each call goes once to a random member."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, Final, TypeVar, final

from kvstore.client import errors
from kvstore.client.commits import txn_field
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.transactions import AnyTxn
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2
from kvstore.pb import tasks_pb2 as pb
from kvstore.tasks.attempt.outcome import Outcome, Success
from kvstore.tasks.connections import is_outage
from raft.testing.sim.rng import SimRng
from tests.sim.workflows.checks import Records

T = TypeVar("T")

BACKOFF_SECONDS: Final = 0.2
_TASKS: Final = "/kvstore.v1.Tasks/"


async def persistently(call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call until its outcome is known, and until a new cluster has reached the feature level of workflows."""
    while True:
        try:
            return await call()
        except errors.ClientError as error:
            if not (is_outage(error) or error.outcome_unknown or isinstance(error, errors.UpgradeRequired)):
                raise
        await asyncio.sleep(BACKOFF_SECONDS)


@final
class Connection:
    """Stands in for an `App`, its `client` and the client's `tasks`."""

    def __init__(self, records: Records, rng: SimRng) -> None:
        self._records = records
        self._rng = rng
        self.client = self.tasks = self

    async def _call(self, method: str, request: Any, *, mutation: bool = True, key: str = "") -> bytes:
        link = self._rng.choice(self._records.world.members).link
        if link is None:
            raise errors.NotConnected("the member has not started")
        metadata = {IDEMPOTENCY_KEY: key} if key else {}
        try:
            return await link.call(method, request.SerializeToString(), self._rng.choice([0.3, 1.0, 3.0]), metadata)
        except KvError as error:
            raise errors.from_status(error.code, error.message, mutation=mutation) from None

    # The calls of the engine

    async def _journal_page(self, id_: str, after: int) -> pb.TaskJournalResponse:
        request = pb.TaskJournalRequest(id=id_, after=after)
        return pb.TaskJournalResponse.FromString(await self._call(_TASKS + "Journal", request, mutation=False))

    async def _append_entry(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        if error := request.checkpoint.entry.error:
            request.checkpoint.entry.error = _last_line(error)
        was_replaced = self._records.is_replaced(request.id, request.token)
        if was_replaced:
            self._records.mark("stale_checkpoint")
        response = pb.TaskCompleteResponse.FromString(await self._call(_TASKS + "Complete", request))
        self._records.checkpointed(request, response, was_replaced=was_replaced)
        return response

    async def cancel(self, id_: str, exact: bool | None = None) -> None:
        await self._call(_TASKS + "Cancel", pb.TaskCancelRequest(id=id_, is_exact=exact))

    async def retry(self, id_: str) -> None:
        await self._call(_TASKS + "Retry", pb.TaskRetryRequest(id=id_))

    async def get(self, key: bytes) -> SimpleNamespace:
        data = await self._call("/etcdserverpb.KV/Range", rpc_pb2.RangeRequest(key=key), mutation=False)
        kvs = rpc_pb2.RangeResponse.FromString(data).kvs
        return SimpleNamespace(kvs=kvs, value=kvs[0].value if kvs else None)

    # The calls of users and workers

    async def submit(self, task: pb.Task) -> None:
        """Like the real client, send a key. A late copy without one would start a cancelled run again."""
        await self._call(_TASKS + "Submit", pb.TaskSubmitRequest(tasks=[task]), key=f"submit-{task.id}")

    async def txn(self, request: AnyTxn) -> None:
        await self._call("/kvstore.v1.Keys/Txn", request)

    async def grant(self, lease: int, ttl: int) -> None:
        await self._call("/etcdserverpb.Lease/LeaseGrant", rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl))

    async def report(self, id_: str, token: int, outcome: Outcome) -> None:
        if isinstance(outcome, Success):
            done = pb.TaskCompleteRequest(id=id_, token=token, result=outcome.result, **txn_field(outcome.txn))
            await self._call(_TASKS + "Complete", done)
            return
        failed = pb.TaskFailRequest(id=id_, token=token, error=_last_line(outcome.error), suspension=outcome.suspension)
        failed.is_final, failed.is_released = outcome.is_final, outcome.is_released
        failed.is_cancelled = outcome.is_cancelled
        state = pb.TaskFailResponse.FromString(await self._call(_TASKS + "Fail", failed)).state
        if state == pb.WAITING and outcome.suspension and outcome.suspension.seen and not outcome.suspension.until_ms:
            self._records.mark("woken_while_suspending")


def _last_line(error: str) -> str:
    """Remove a traceback. Its paths would make the sizes of log entries differ between checkouts."""
    return error.rstrip().rpartition("\n")[2]
