"""The transactions that involve tasks: those of submissions and completions, and those that send signals."""

from collections.abc import Sequence
from functools import partial

from kvstore.common.transactions import AnyOp, AnyTxn, txn_of
from kvstore.errors import KvError
from kvstore.mvcc.encoding import field
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskCompleteResponse, TaskSubmitRequest, TaskSubmitResponse
from kvstore.state.tasks.admission.quotas import check_new
from kvstore.state.tasks.commands import signals
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.txn import AppliedResult, txn


async def run_signals(tasks: Lifecycle, group: WriteGroup, request: AnyTxn, answer: bool) -> AppliedResult | KvError:
    """Run a txn that comes without tasks, but may send signals. Raises KvError."""
    outcome = await txn(group, request, answer, partial(signals.check, tasks, group, ()))
    if signals.send(tasks, group, outcome.ops):
        tasks.match(group.entry_time)
    return outcome.result


async def run_txn(
    tasks: Lifecycle,
    group: WriteGroup,
    wanted: TaskSubmitRequest | TaskCompleteRequest,
    answer: bool,
    queue: str,
    new: Sequence[Task],
) -> tuple[bool, bytes | KvError, list[AnyOp]]:
    """Run the request's txn, if any. `new` has the tasks for which the quotas of their queues must have room.

    Returns whether its compares held, the encoded txn field of the response, and the operations that have run. The
    caller passes those to `signals.send` once it has created the request's tasks.
    """
    request = txn_of(wanted)
    if request is None:
        check_new(tasks, group, new)
        return True, b"", []
    succeeded, result, ops = await txn(group, request, answer, partial(_check, tasks, group, wanted.tasks, new), queue)
    return succeeded, result if isinstance(result, KvError) else txn_field(wanted, result.body), ops


def _check(
    tasks: Lifecycle, group: WriteGroup, wanted: Sequence[Task], new: Sequence[Task], succeeded: bool, ops: list[AnyOp]
) -> None:
    if succeeded:
        check_new(tasks, group, new)
    signals.check(tasks, group, wanted, succeeded, ops)


def txn_field(wanted: TaskSubmitRequest | TaskCompleteRequest, body: bytes) -> bytes:
    """Encode the response's field `keys_txn` or `txn`, whichever the request has. The body may be large."""
    return field(b"\x7a" if wanted.HasField("keys_txn") else b"\x22", body)


def with_txn(response: TaskSubmitResponse | TaskCompleteResponse, done: bytes | KvError) -> bytes | KvError:
    return done if isinstance(done, KvError) else response.SerializeToString() + done
