"""What a subscriber knows about the key that holds its subscription's offset. Nothing here sends a request.

An offset is a revision and a position in that revision: (120, 0) is the first change of revision 120.
"""

from typing import Final, final

from kvstore.client import txn
from kvstore.client.errors import PreconditionFailed
from kvstore.common.queues.offsets import Offset, decode_offset, encode_offset, offset_key
from kvstore.pb.rpc_pb2 import Compare

NO_OFFSET: Final[Offset] = (0, 0)  # before all changes


@final
class StoredOffset:
    """The offset's key, as this subscriber has last read or written it."""

    def __init__(self, subscription_name: str) -> None:
        self.key = offset_key(subscription_name)
        self.offset = NO_OFFSET
        self.value: bytes | None = None  # `offset` as the key holds it; None if there is no key
        self.last_sent: Offset | None = None  # the offset of the last commit, unless that is known to have failed

    def decode(self, value: bytes | None) -> Offset:
        """Return the offset in a value of the key. Raises PreconditionFailed if the value is anything else."""
        offset = NO_OFFSET if value is None else decode_offset(value)
        if offset is None:
            raise PreconditionFailed(f"the key {self.key.decode()} does not hold an offset; seek the subscription")
        return offset

    def update(self, offset: Offset, value: bytes | None) -> None:
        self.value = value
        self.offset = offset

    def update_if_sent(self, value: bytes | None) -> None:
        """Accept a value of the key if it comes from the last commit, whose response may have been lost."""
        if self.last_sent is not None and value == encode_offset(self.last_sent):
            self.update(self.last_sent, value)

    def compare_unchanged(self) -> Compare:
        """Return the comparison that holds while the key still has the known value."""
        if self.value is None:
            return txn.version(self.key).equals(0)
        return txn.value(self.key).equals(self.value)
