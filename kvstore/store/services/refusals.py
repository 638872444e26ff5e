"""Gives all copies of a keyed write one outcome, even if a member checks the data before it proposes the write.

The data may change between two copies, so that one passes the check and the other fails it. The refusal therefore goes
through the log under the write's idempotency tag, and whichever copy is applied first decides.
"""

from kvstore.auth.table import Identity
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Refusal
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op


def encode_refusal(error: KvError, tag: bytes) -> bytes:
    """Return the request of an Op.REFUSAL. Raises the error itself if the write has no tag."""
    if not tag:
        raise error.fresh()
    return Refusal(code=error.code, message=error.message).SerializeToString()


async def refuse_unless_applied(replica: Replica, error: KvError, who: Identity, tag: bytes) -> None:
    """Raise KvError, unless another copy of the write has been applied. Proposing the write then gets its result."""
    await replica.propose_one(Op.REFUSAL, encode_refusal(error, tag), who.user, who.revision, tag=tag)
