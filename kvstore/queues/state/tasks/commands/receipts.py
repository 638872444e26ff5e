"""Receipts keep the txn of a submission from running twice. From levels.DELIVERY on.

A retried submission is normally recognised because all its task ids exist. But a task with a short retention may
already be deleted by then. So a request that has such a task leaves a row, which a timer deletes later:

    r DIGEST      a request with these task ids has run its txn
"""

from hashlib import blake2b
from typing import Final

from kvstore.common import levels
from kvstore.common.transactions import txn_of
from kvstore.pb.tasks_pb2 import TaskSubmitRequest
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, RECEIPT

# How long the cluster remembers that a submission's txn has run. This is longer than clients keep retrying.
RECEIPT_MS: Final = 600_000
_RECEIPTS: Final = b"r"


def receipt_name(lifecycle: Lifecycle, request: TaskSubmitRequest) -> str | None:
    """Return the name under which to record that the request's txn has run, or None if no record is needed."""
    if len(request.tasks) < 2 or txn_of(request) is None:
        return None
    if lifecycle.level >= levels.TRANSACTIONS and request.skip_duplicates:
        return None
    has_short_retention = any(0 < task.keep_ms < RECEIPT_MS for task in request.tasks)
    if not has_short_retention:
        return None
    ids = "\0".join([task.id for task in request.tasks])
    return blake2b(ids.encode(), digest_size=16).hexdigest()


def has_receipt(lifecycle: Lifecycle, receipt: str) -> bool:
    return lifecycle.rows.get(_RECEIPTS + receipt.encode()) is not None


def store_receipt(lifecycle: Lifecycle, request: TaskSubmitRequest, now: int) -> None:
    receipt = receipt_name(lifecycle, request)
    if receipt is not None:
        lifecycle.rows.put(_RECEIPTS + receipt.encode(), b"")
        lifecycle.set_timer(now + RECEIPT_MS * MILLISECOND, RECEIPT, receipt)


def delete_receipt(lifecycle: Lifecycle, receipt: str) -> None:
    lifecycle.rows.put(_RECEIPTS + receipt.encode(), None)
