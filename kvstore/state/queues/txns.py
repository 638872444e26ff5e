"""The transaction that a request may carry when it submits or completes a task."""

from typing import Final

from kvstore.errors import KvError
from kvstore.mvcc.encoding import field
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import (
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskSubmitRequest,
    TaskSubmitResponse,
)
from kvstore.state.checks import check_txn
from kvstore.state.txn import AppliedResult, txn

_TXN_TAG: Final = b"\x22"  # in TaskSubmitResponse and TaskCompleteResponse


async def run_txn(
    group: WriteGroup, wanted: TaskSubmitRequest | TaskCompleteRequest, answer: bool
) -> tuple[bool, AppliedResult | KvError | None]:
    """Run the txn of a request. Returns whether its compares succeeded, and its result if there is a txn."""
    if not wanted.HasField("txn"):
        return True, None
    check_txn(wanted.txn, None)
    return await txn(group, wanted.txn, answer)


def with_txn(
    response: TaskSubmitResponse | TaskCompleteResponse, done: AppliedResult | KvError | None
) -> bytes | KvError:
    """Encode a response. The txn's response may be large, so it is appended without being parsed."""
    if isinstance(done, KvError):
        return done
    return response.SerializeToString() + (b"" if done is None else field(_TXN_TAG, done.body))
