"""The queries of kvstore.v1.History: past changes and past states, including those before the compact revision.

No stream keeps a view of the store open while it runs, since a slow client would pin that view. A view is not needed
for consistency, because a past event changes only when its value is erased.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, Final

from kvstore.common.slots import Slots
from kvstore.errors import FUTURE_REVISION
from kvstore.pb import history_pb2 as pb
from kvstore.pb.history_pb2_grpc import HistoryServicer
from kvstore.rpc.server.generated import ContextCaller
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import client_of
from kvstore.store.replica import Replica
from kvstore.store.services.history.changes import follow_changes, read_changes
from kvstore.store.services.history.requests import authorized_stream, invalid_argument
from kvstore.store.services.history.states import read_diff, read_state
from kvstore.store.services.permissions import check, identify
from kvstore.store.state.mvcc.history.digest import digest

DIGEST_SLOTS: Final = (16, 32)  # concurrent digests: per client, and in total

# In etcd's ranges, a zero byte is the lowest key. As a range's end, it means that there is no end.
_FIRST_KEY: Final = b"\0"
OPEN_END: Final = b"\0"


class HistoryQueries(HistoryServicer):
    def __init__(self, replica: Replica, auth: Auth) -> None:
        self._replica = replica
        self._auth = auth
        self._digests = Slots(*DIGEST_SLOTS)

    async def Read(self, request: pb.ReadHistoryRequest, context: Any) -> AsyncIterator[pb.ReadHistoryResponse]:
        async with aclosing(authorized_stream(read_changes, self._replica, self._auth, request, context)) as responses:
            async for response in responses:
                yield response

    async def Follow(self, request: pb.FollowRequest, context: Any) -> AsyncIterator[pb.FollowResponse]:
        async with aclosing(
            authorized_stream(follow_changes, self._replica, self._auth, request, context)
        ) as responses:
            async for response in responses:
                yield response

    async def StateAt(self, request: pb.StateAtRequest, context: Any) -> AsyncIterator[pb.StateAtResponse]:
        async with aclosing(authorized_stream(read_state, self._replica, self._auth, request, context)) as responses:
            async for response in responses:
                yield response

    async def Diff(self, request: pb.DiffRequest, context: Any) -> AsyncIterator[pb.DiffResponse]:
        async with aclosing(authorized_stream(read_diff, self._replica, self._auth, request, context)) as responses:
            async for response in responses:
                yield response

    async def Digest(self, request: pb.HistoryDigestRequest, context: Any) -> pb.HistoryDigestResponse:
        """Return a SHA-256 of all changes between two revisions."""
        replica = self._replica
        store = self._replica.store
        if not 0 < request.from_revision <= request.to_revision:
            raise invalid_argument(f"there are no revisions from {request.from_revision} to {request.to_revision}")
        # Without a leader the barrier cannot be passed, so it is skipped if this member has all the revisions.
        if replica.leader_id or request.to_revision > store.current_revision:
            await replica.linearizable()  # catch up, since other members may have applied more revisions or an erasure
        check(store.auth.refuse_read(identify(self._auth, context), _FIRST_KEY, OPEN_END))  # a digest covers all keys
        if request.to_revision > store.current_revision:
            raise FUTURE_REVISION.fresh()

        with self._digests.take(client_of(self._auth, ContextCaller(context))):
            sha256 = await digest(store, request.from_revision, request.to_revision)
        return pb.HistoryDigestResponse(header=replica.header_message(store.current_revision), sha256=sha256)
