"""A member is *isolated* while the CORRUPT alarm of a comparison names it. It keeps voting, since its log is sound.

It refuses clients (services/diversion.py), provides no snapshot (data/snapshots/sharing.py) and no backup
(operations/recovery/backups.py), and here it gives up the leadership. The alarm is part of the state, so all that
outlasts a restart.
"""

import asyncio
from typing import Final

import structlog

from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.space.alarms import Alarms
from kvstore.store.state.cluster.alarms import ISOLATED
from raft.core.progress import ProgressState

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 0.25
RETRY_SECONDS: Final = 10.0  # a transfer that fails pauses all writes for an election timeout


async def run_isolation(replica: Replica, peers: Peers, alarms: Alarms) -> None:
    while True:
        await alarms.is_isolated.wait()
        log.error("this member refuses clients", reason=ISOLATED)
        await replica.store.flush()  # after a kill, the member knows of its alarm before it hears from a leader
        while alarms.is_isolated.is_set():
            has_failed = replica.leads and not await _hand_over(replica, peers, alarms)
            await asyncio.sleep(RETRY_SECONDS if has_failed else POLL_SECONDS)


async def _hand_over(replica: Replica, peers: Peers, alarms: Alarms) -> bool:
    """Transfer the leadership if a healthy voter can take it. Return False if that was tried in vain."""
    status = replica.node.status()
    match_indexes = {
        voter: progress.match_index
        for voter, progress in status.progress.items()
        if voter in status.configuration.voters and progress.state is ProgressState.REPLICATE
    }
    candidates = [voter for voter in match_indexes if voter not in alarms.isolated and peers.is_connected(voter)]
    if not candidates:
        return True
    successor = max(candidates, key=match_indexes.__getitem__)
    log.info("transferring leadership", peer=peers.name_of(successor))
    return await replica.node.transfer_leadership(successor)
