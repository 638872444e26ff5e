"""The queries about leases: the time to live of one lease, and the list of all.

The two methods that list leases differ if a lease has a key that the user may not read:

    etcd's LeaseLeases              refuses the whole request
    Keys.Leases (`only_visible`)    leaves that lease out

As in etcd, a time-to-live request for a missing lease is not an error, and gets -1.
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, final

from kvstore.auth.table import Identity
from kvstore.errors import KvError
from kvstore.pb.rpc_pb2 import (
    LeaseLeasesRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
)
from kvstore.rpc.server.base import Call
from kvstore.store.access import Auth
from kvstore.store.background import Background
from kvstore.store.leases.leases import Leases
from kvstore.store.replica import Replica, try_linearizable
from kvstore.store.services.calls import fail_on_error, parsed
from kvstore.store.services.permissions import check, check_leases
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import field
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import ReadView
from kvstore.store.state.queues import Queues
from raft.varint import varint

LEASES_PER_STEP: Final = 4000  # the event loop gets a turn after this many leases have been encoded
UNSIGNED: Final = 1 << 64  # protobuf encodes a negative id as the id plus this number
_LEASE_TAG: Final = b"\x12"  # the protobuf tag of LeaseLeasesResponse.leases
_ID_TAG: Final = b"\x08"  # the protobuf tag of LeaseStatus.ID


@final
class LeaseQueries:
    def __init__(self, replica: Replica, auth: Auth, queues: Queues, leases: Leases, background: Background) -> None:
        self._replica = replica
        self._auth = auth
        self._queues = queues
        self._leases = leases
        self._background = background

    async def _respond_with(self, call: Call, work: Coroutine[Any, Any, bytes]) -> None:
        with fail_on_error(call, "lease call failed"):
            body = await work
            call.reply(self._replica.header(self._replica.store.current_revision) + body)

    # The time to live

    def time_to_live(self, calls: list[Call]) -> None:
        for call, request in parsed(calls, LeaseTimeToLiveRequest.FromString):
            self._background.start(self._respond_with(call, self._time_to_live(call, request.keys)))

    async def _time_to_live(self, call: Call, with_keys: bool) -> bytes:
        replica = self._replica
        own_term = replica.raft_term if replica.leads else None
        body = await self._leases.time_to_live(call.request)
        if not replica.leads or replica.raft_term != own_term:  # a leader has just passed its own read barrier
            if with_keys:  # The keys come from the leader, so catch up with it before checking the permissions.
                await replica.linearizable()
            elif self._auth.is_on:  # The user must still exist, so wait for recent changes of users and roles.
                await self._auth.learn_permissions()
        self._check_keys_readable(call, body)
        return body

    def _check_keys_readable(self, call: Call, response: bytes) -> None:
        if not self._auth.is_on:
            return
        table = self._auth.table
        who = self._auth.identify(call)
        check(table.refuse_user(who))
        if not table.is_root(who.user):
            for key in LeaseTimeToLiveResponse.FromString(response).keys:
                check(table.refuse_read(who, key))

    # The list

    def list_(self, calls: list[Call], only_visible: bool = False) -> None:
        for call, _ in parsed(calls, LeaseLeasesRequest.FromString):
            self._background.start(self._respond_with(call, self._list(call, only_visible)))

    async def _list(self, call: Call, only_visible: bool) -> bytes:
        """List the leases that this member knows. As in etcd, this needs no quorum."""
        if self._replica.has_leader:  # another member may have acknowledged a grant or a revocation
            await try_linearizable(self._replica)
        await self._leases.loaded()
        ids = self._leases.lessor.ids()
        if self._auth.is_on:
            with self._replica.store.view() as view:
                who = self._auth.identify(call)
                if only_visible:
                    ids = await self._visible_leases(view, who, ids)
                    check(view.auth.refuse_user(who))  # an unknown user gets an error, and not an empty list
                else:
                    await check_leases(view, who, ids, write=False)  # raises at the first unreadable key
        return await _encode_list(ids)

    async def _visible_leases(self, view: ReadView, who: Identity, ids: list[int]) -> list[int]:
        """Return the leases that the user may see. Three kinds are hidden:

        1. leases with a key that the user may not read;
        2. the leases of other users' workers;
        3. if there is a lease of the first kind, also the leases with neither a key nor a worker.
        """
        check(view.auth.refuse_stale(who))  # otherwise all leases with keys would seem to be hidden
        visible = []
        budget = view.budget()
        may_read_all = True
        for id_ in ids:
            if not await _may_read_lease(view, who, id_):
                may_read_all = False
            elif not self._is_foreign_worker(view, who, id_):
                visible.append(id_)
            await budget.pause_if_spent()
        if may_read_all:
            return visible  # this user could list all leases through etcd's LeaseLeases anyway
        return await self._leases_in_use(view, visible, budget)

    def _is_foreign_worker(self, view: ReadView, who: Identity, id_: int) -> bool:
        return self._queues.refuse_lease(view.auth, who, id_) is not None

    async def _leases_in_use(self, view: ReadView, ids: list[int], budget: Budget) -> list[int]:
        """Return the leases that have a key or a worker.

        Any other lease may belong to any user, and whoever knows its id can revoke it.
        """
        in_use = []
        for id_ in ids:
            if self._queues.is_worker(id_) or view.scan(*schema.leased_rows(id_)).first() is not None:
                in_use.append(id_)
            await budget.pause_if_spent()
        return in_use


async def _may_read_lease(view: ReadView, who: Identity, id_: int) -> bool:
    try:
        await check_leases(view, who, [id_], write=False)
    except KvError:
        return False
    return True


async def _encode_list(ids: list[int]) -> bytes:
    """Encode a LeaseLeasesResponse in steps, since it may have a million leases."""
    parts: list[bytes] = []
    for start in range(0, len(ids), LEASES_PER_STEP):
        for id_ in ids[start : start + LEASES_PER_STEP]:
            parts.append(field(_LEASE_TAG, _ID_TAG + varint(id_ % UNSIGNED)))
        await asyncio.sleep(0)
    return b"".join(parts)
