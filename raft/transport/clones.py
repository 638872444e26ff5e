"""Notices two processes that both act as the same peer, such as a member and a clone of its machine.

Each process sends a random ID with its streams. After a restart the peer has a new ID, and the old one is never used
again. So if an old ID reappears, two processes are running at once.
"""

import logging
import secrets
from typing import Final, NamedTuple, final

from raft.types import NodeId

logger = logging.getLogger("raft.transport")

PROCESS_KEY: Final = "raft-process"  # the metadata key of the process's random ID; older versions do not use it


class _Caller(NamedTuple):
    process: str
    address: str


@final
class CloneDetector:
    def __init__(self) -> None:
        self.own_process = secrets.token_hex(8)
        # For each peer: the ID of its previous process, and the ID and address of its current one
        self._latest: dict[NodeId, tuple[str, _Caller]] = {}
        self._reported: dict[NodeId, set[str]] = {}

    def stream_opened(self, peer: NodeId, process: str, address: str) -> None:
        """Log an error, once for each pair of processes, if this stream shows that `peer` runs twice."""
        caller = _Caller(process, address)
        replaced, current = self._latest.get(peer, ("", caller))
        if process == current.process:
            self._latest[peer] = replaced, caller
            return
        self._latest[peer] = current.process, caller
        pair = {process, current.process}
        if process and process == replaced and self._reported.get(peer) != pair:
            self._reported[peer] = pair
            logger.error(
                "member %x runs twice, at %s and at %s: one is a clone of its machine or of its data directory. "
                "Stop the clone, and never start it again from that copy",
                peer,
                address,
                current.address,
            )
