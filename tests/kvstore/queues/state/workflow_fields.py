"""Encoded fields that members do not know before the feature level of workflows."""

from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.tasks_pb2 import JournalEntry, TaskCompleteRequest
from kvstore.store.state.mvcc.encoding import field

SIGNAL = KeysOp(request_signal={"id": "t", "name": "go"}).SerializeToString()
CHECKPOINT = TaskCompleteRequest(checkpoint={"entry": {"kind": JournalEntry.STEP, "key": "k"}}).SerializeToString()
MALFORMED = field(b"\x42", b"\xff")  # `request_signal`, `checkpoint` and `suspension` all have the number 8


def encoded(number, *parts):
    """Encode a message field with a number below 16."""
    return field(bytes([number << 3 | 2]), b"".join(parts))
