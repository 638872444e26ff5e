"""Tells the waiting room (rpc/server/waiting) about a member, and gives long reads their turns."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from kvstore.rpc.server.base import Call
from kvstore.rpc.server.waiting.room import Host, WaitingRoom
from kvstore.rpc.server.waiting.window import WorkClocks
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import user_of
from kvstore.store.replica import Replica
from kvstore.store.requests.own_requests import WAITING_BYTES_MAX
from raft.runtime import Runtime

LONG_READS_MAX: Final = 64  # concurrent long reads; each holds a view and its response in memory


def make_waiting_room(replica: Replica, auth: Auth, runtime: Runtime) -> WaitingRoom:
    host = Host(
        clocks=WorkClocks(runtime.clock, runtime.cpu_clock),
        bytes_max=max(WAITING_BYTES_MAX, replica.store.responses.limit // 2),
        request_timeout=replica.config.request_timeout,
        user_of=partial(user_of, auth),
        is_cut_off=lambda: not replica.leader_id or not replica.node.fitness.makes_progress,
        slow_seconds=replica.config.warning_unary_request_duration,
    )
    return WaitingRoom(host)


@asynccontextmanager
async def long_read_turn(waiting_room: WaitingRoom, method: str, call: Call) -> AsyncIterator[None]:
    """Move a call to the lane of long reads. They run in slices, so the short calls of their methods need not wait."""
    call.leave_place()
    began = waiting_room.host.clocks.now()
    try:
        async with waiting_room.lane("long reads", calls_max=LONG_READS_MAX).turn(call, call.time_remaining):
            yield
    finally:
        waiting_room.note_time(method, call, waiting_room.host.clocks.now() - began)
