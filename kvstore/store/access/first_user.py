"""Turns authentication on for a member with --cluster-key, which opens its client ports only afterwards.

The member proposes what an operator would, without an identity. So several members can do it at once, any of them can
finish what another has begun, and a late proposal is refused because authentication is on by then.
"""

import asyncio
from typing import Final

import structlog

from kvstore import errors
from kvstore.auth.table import ROOT
from kvstore.pb.command_pb2 import AccessSettings
from kvstore.pb.rpc_pb2 import AuthUserAddRequest, AuthUserGrantRoleRequest
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op

log = structlog.get_logger(__name__)

RETRY_SECONDS: Final = 0.5


async def require_logins(replica: Replica, auth: Auth) -> None:
    """Return once authentication is on in this member's state. That needs a quorum only if it is off."""
    while auth.is_missing:
        await replica.published.wait()  # the state then has all that was committed before this start
        try:
            await _enable(replica, auth)
        except errors.KvError as error:
            if error not in (errors.USER_EXISTS, errors.USER_EMPTY):  # otherwise another member was faster
                log.info("waiting to turn authentication on", reason=error.message)
                await asyncio.sleep(RETRY_SECONDS)


async def _enable(replica: Replica, auth: Auth) -> None:
    await replica.propose_one(Op.ACCESS, AccessSettings(workers_need_write=True).SerializeToString())
    if ROOT not in auth.table.users:
        # No password fits the empty hash. Unlike with the option no_password, root can be given one later.
        await replica.propose_one(Op.AUTH_USER_ADD, AuthUserAddRequest(name=ROOT).SerializeToString())
    grant = AuthUserGrantRoleRequest(user=ROOT, role=ROOT)
    await replica.propose_one(Op.AUTH_USER_GRANT_ROLE, grant.SerializeToString())
    await replica.propose_one(Op.AUTH_ENABLE, b"")
    log.info("turned authentication on")
