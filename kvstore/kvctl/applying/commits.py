"""Writes edits in large transactions.

A plan commits only if no key in its range was put since it was read. A comparison cannot see a deleted key, so the
transaction also counts the keys. Each delete names one key, and never a range.

A plan that exceeds one request is cut into parts, whose ranges together make up the plan's. A part compares and counts
only its own range, so the cost grows with the number of keys, and not with its square.
"""

import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Self

from kvstore.client import errors
from kvstore.client.types import GetResult, TxnResult
from kvstore.common.sizes import REQUEST_BYTES_CEILING
from kvstore.kvctl.applying.edits import Edit
from kvstore.kvctl.applying.plans import Plan
from kvstore.kvctl.copying import TTLS_UNSUPPORTED, KeyRange
from kvstore.kvctl.failures import ExitCode, Failure, explain

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.txn import AnyRequest
    from kvstore.pb.rpc_pb2 import Compare

# --max-txn-ops (128) limits the sum of the widths on a path of nested transactions. Three levels hold 32,768 edits.
WIDTH: Final = 32
PART_KEYS: Final = 5000  # other writes wait while a member applies a part
PART_BYTES: Final = 1024 * 1024
TTL_SECONDS_MIN: Final = 0.001  # the TTL of a key whose deadline has passed since it was read
TOO_LARGE: Final = (errors.RequestTooLarge, errors.TooManyOperations)
CHANGED_MEANWHILE: Final = "a key has changed since the differences were read"


def batches[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Group items so that a group fits one request at the default limits."""
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        item_bytes = size_of(item)
        if batch and (len(batch) == PART_KEYS or batch_bytes + item_bytes > PART_BYTES):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(item)
        batch_bytes += item_bytes
    if batch:
        yield batch


def halves(edits: list[Edit]) -> list[list[Edit]]:
    middle = len(edits) // 2
    return [edits[:middle], edits[middle:]]


async def send(
    client: Client, edits: Sequence[Edit], when: Sequence[Compare] = (), first: Sequence[AnyRequest] = ()
) -> TxnResult:
    """Write the edits in one transaction, after the operations `first`."""
    if sum(edit.size for edit in edits) > REQUEST_BYTES_CEILING:
        raise errors.RequestTooLarge("no member accepts a request of this size")
    try:
        return await client.txn(when, then=[*first, *_operations(edits)])
    except errors.Unimplemented:  # the server is etcd
        if not any(edit.after_deadline for edit in edits):
            raise
    warnings.warn(TTLS_UNSUPPORTED, stacklevel=1)
    return await send(client, [replace(edit, after_deadline=None) for edit in edits], when, first)


def _operations(edits: Sequence[Edit]) -> list[AnyRequest]:
    from kvstore.client import txn

    operations: list[AnyRequest] = []
    for edit in edits:
        if edit.after is None:
            operations.append(txn.delete(edit.key))
        elif edit.after_deadline:
            ttl = max(edit.after_deadline - time.time(), TTL_SECONDS_MIN)
            operations.append(txn.put(edit.key, edit.after.value, ttl=ttl))
        else:
            operations.append(txn.put(edit.key, edit.after.value, ttl=edit.after_ttl or None))
    while len(operations) > WIDTH:
        operations = [txn.txn(then=operations[start : start + WIDTH]) for start in range(0, len(operations), WIDTH)]
    return operations


@dataclass(frozen=True, slots=True)
class _Part:
    keys: KeyRange
    edits: list[Edit]
    revision: int  # a key of the range with a later revision was put by somebody else
    is_counted: bool = False

    def cut(self, groups: list[list[Edit]]) -> list[Self]:
        bounds = [self.keys.start, *(group[0].key for group in groups[1:]), self.keys.end]
        return [replace(self, keys=KeyRange(*bounds[at : at + 2]), edits=group) for at, group in enumerate(groups)]


class Commit:
    """Writes one plan. Its methods raise Failure with what has been written so far."""

    def __init__(self, client: Client, plan: Plan, *, in_parts: bool) -> None:
        self._client = client
        self._plan = plan
        self._in_parts = in_parts
        self._whole = _Part(plan.keys, plan.edits, plan.revision)
        self._written = 0
        self.revisions: list[int] = []
        self.deleted_meanwhile = plan.count  # each part subtracts the keys that it has found

    async def rehearse(self) -> None:
        """Have the server check the size and the permissions, with a comparison that no key can satisfy."""
        if not self._in_parts:
            await self._send(replace(self._whole, revision=-1), self._plan.edits)

    async def run(self, advance: Callable[[int], None]) -> None:
        groups = list(batches(self._plan.edits, lambda edit: edit.size)) if self._in_parts else [self._plan.edits]
        putting = deque(self._whole.cut(groups))
        deleting: deque[_Part] = deque()
        while queue := putting or deleting:
            part = queue.popleft()
            # Deletes wait for all puts, so that an interrupted change has lost nothing.
            edits = [edit for edit in part.edits if edit.after] if putting else part.edits
            if not edits:
                deleting.append(part)
                continue

            result = await self._send(part, edits)
            if result is None:
                queue.extendleft(reversed(part.cut(halves(part.edits))))
                continue
            self._record(part, result, len(edits))
            advance(len(edits))
            if len(edits) < len(part.edits):
                deletes = [edit for edit in part.edits if edit.after is None]
                deleting.append(_Part(part.keys, deletes, result.header.revision, is_counted=True))

    async def _send(self, part: _Part, edits: list[Edit]) -> TxnResult | None:
        """Return None if the part must be cut, because the server has lower limits."""
        from kvstore.client import txn

        unchanged = txn.mod_revision(*part.keys).less(part.revision + 1)
        try:
            return await send(self._client, edits, when=[unchanged], first=[txn.get(*part.keys, count_only=True)])
        except errors.ClientError as error:
            if isinstance(error, TOO_LARGE) and len(edits) > 1:
                if self._in_parts:
                    return None
                raise self._failure(
                    f"the change of {len(edits)} keys exceeds one request; --in-parts writes it in several revisions"
                ) from None
            if not self._written:
                raise
            failure = explain(error)
            raise self._failure(str(failure), failure.code) from None

    def _record(self, part: _Part, result: TxnResult, written: int) -> None:
        if not result.succeeded:
            raise self._failure(CHANGED_MEANWHILE)
        found = result.responses[0]
        assert isinstance(found, GetResult)
        if not part.is_counted:
            self.deleted_meanwhile -= found.count
        self._written += written
        self.revisions.append(result.header.revision)

    def _failure(self, cause: str, code: ExitCode = ExitCode.ERROR) -> Failure:
        if not self._written:
            return Failure(f"nothing was written: {cause}", code)
        done = f"only {self._written} of {len(self._plan.edits)} keys were changed"
        return Failure(f"{done}: {cause}; run the same command again to continue", code)
