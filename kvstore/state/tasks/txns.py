"""The transaction that a request may carry when it submits or completes a task."""

from collections.abc import Sequence

from kvstore.common.transactions import txn_of
from kvstore.errors import KvError
from kvstore.mvcc.encoding import field
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskCompleteResponse, TaskSubmitRequest, TaskSubmitResponse
from kvstore.state.prefix_quotas import check_tasks
from kvstore.state.txn import txn


async def run_txn(
    group: WriteGroup, wanted: TaskSubmitRequest | TaskCompleteRequest, answer: bool, queue: str, new: Sequence[Task]
) -> tuple[bool, bytes | KvError]:
    """Run the request's txn, if any. Returns whether its compares held, and the encoded txn field of the response."""
    request = txn_of(wanted)
    if request is None:
        check_tasks(group, new)
        return True, b""
    succeeded, result = await txn(group, request, answer, queue, new)
    return succeeded, result if isinstance(result, KvError) else txn_field(wanted, result.body)


def txn_field(wanted: TaskSubmitRequest | TaskCompleteRequest, body: bytes) -> bytes:
    """Encode the response's field `keys_txn` or `txn`, whichever the request has. The body may be large."""
    return field(b"\x7a" if wanted.HasField("keys_txn") else b"\x22", body)


def with_txn(response: TaskSubmitResponse | TaskCompleteResponse, done: bytes | KvError) -> bytes | KvError:
    return done if isinstance(done, KvError) else response.SerializeToString() + done
