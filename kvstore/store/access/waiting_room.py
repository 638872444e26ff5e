"""Tells the waiting room (rpc/server/waiting) what it needs to know about a member."""

from functools import partial

from kvstore.rpc.server.waiting.room import Host, WaitingRoom
from kvstore.rpc.server.waiting.window import WorkClocks
from kvstore.store.access import Auth
from kvstore.store.access.user_quotas import user_of
from kvstore.store.replica import Replica
from kvstore.store.requests.own_requests import WAITING_BYTES_MAX
from raft.runtime import Runtime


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
