"""Rejects harmful peers, and makes this member exit when its peers reject it.

Two kinds of peers are harmful: removed members, which would keep campaigning, and members that have lost their data
directory. No leader replicates to them any more, so they learn the reason from the rejection's text, which reads
"ID at URL refused this node: REASON".
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from shlex import quote
from typing import Final, final

import structlog

from kvstore.store.membership.member_lists import MemberLists
from kvstore.store.replica import Replica
from raft.errors import PeerRefused
from raft.transport.grpc import PeerIdentity
from raft.transport.identity import SOMEBODY_ELSE as WRONG_ADDRESSEE
from raft.types import NodeId

log = structlog.get_logger(__name__)

REMOVED_FILE: Final = "removed"  # a marker file in the data directory: this member was removed
# A removed member waits this long before it exits, so that it can still respond and the others can take over.
REMOVED_GRACE_SECONDS: Final = 1.0

# A rejected member recognises the reason by these prefixes. Older releases match them exactly, so do not change them.
_REMOVED_PREFIX: Final = "this member has been removed from the cluster, for ever"
_LOST_DATA_PREFIX: Final = "this member has started from another data directory before"
_OF_ANOTHER_CLUSTER: Final = "belongs to cluster"  # part of the refusal in raft/transport/identity.py

_START_ADVICE: Final = "start it with an empty --data-dir and --initial-cluster-state=existing"
REMOVED: Final = (
    f"{_REMOVED_PREFIX}; move its data directory away. To bring it back, add it as a new one (kvctl member add) and "
    f"{_START_ADVICE}: kvctl member add NAME --peer-urls=URL; or start it with --join"
)


def endpoints_of(client_urls: Sequence[str]) -> str:
    """Return kvctl's --endpoints option for these members, which may not listen at kvctl's default endpoint."""
    return f" --endpoints={','.join(client_urls)}" if client_urls else ""


def lost_data(
    member_id: str = "ID", name: str = "NAME", peer_urls: Iterable[str] = ("URL",), client_urls: Sequence[str] = ()
) -> str:
    """Return the message for a member that has lost its data directory. `client_urls` are the other members' URLs."""
    endpoints = endpoints_of(client_urls)
    return (
        f"{_LOST_DATA_PREFIX}: what it had acknowledged is lost, so it must stay out; put the old data directory back. "
        f"If that is gone: kvctl member remove {member_id}{endpoints} && "
        f"kvctl member add {quote(name)} --peer-urls={','.join(peer_urls)}{endpoints}; then {_START_ADVICE}"
    )


LOST_DATA: Final = lost_data()


@final
class Rejections:
    def __init__(self, replica: Replica, lists: MemberLists, request_newer_lists: Callable[[], None]) -> None:
        """request_newer_lists: has all peers queried for their member lists, in the background."""
        self._replica = replica
        self._lists = lists
        self._request_newer_lists = request_newer_lists
        self._refusals: dict[NodeId, PeerRefused] = {}  # the error with which each peer has rejected this member
        self._is_exiting = False

    # Rejecting a peer

    def reason_to_reject(self, peer: PeerIdentity) -> str | None:
        """Return why `peer`, a member of this cluster, is rejected, or None if it is accepted."""
        if peer.node_id in self._lists.removed:
            return REMOVED
        member = self._lists.known.get(peer.node_id)
        if member is None:  # our list may be outdated, so accept the peer and request newer lists
            self._request_newer_lists()
            return None
        # The instance identifies a member's data directory. It is 0 until the member has started for the first time.
        if member.instance in (0, peer.instance):
            return None
        return lost_data(f"{member.id:x}", member.name, member.peer_urls, self._replica.config.advertise_client_urls)

    # Being rejected

    def on_refused(self, error: PeerRefused) -> None:
        """Handle a peer's rejection of this member."""
        text = str(error)
        if _REMOVED_PREFIX in text:
            self._exit_as_removed()
        elif _LOST_DATA_PREFIX in text:
            self._replica.fail(error)
        elif WRONG_ADDRESSEE in text:
            # Another member listens at that address now, so our list is outdated.
            self._request_newer_lists()
        else:
            self._refusals[_refusing_peer(text)] = error
            self._request_newer_lists()

    def on_connected(self, node_id: NodeId) -> None:
        self._refusals.pop(node_id, None)

    def on_members_changed(self) -> None:
        if self._replica.member_id in self._lists.removed:
            self.on_removed()
        self._refusals = {peer: error for peer, error in self._refusals.items() if peer in self._lists.known}

    def on_removed(self) -> None:
        """Handle this member's permanent removal: exit after REMOVED_GRACE_SECONDS."""
        if self._is_exiting:
            return
        self._is_exiting = True
        log.info("this member was removed from the cluster")
        asyncio.get_running_loop().call_later(REMOVED_GRACE_SECONDS, self._exit_as_removed)

    def _exit_as_removed(self) -> None:
        """Exit, and leave a file that keeps systemd from restarting this member (deploy/kvstore.service)."""
        with suppress(OSError):
            (self._replica.config.data_dir / REMOVED_FILE).touch()
        self._replica.fail(PeerRefused(REMOVED))

    def exit_if_rejected(self) -> None:
        """Exit if so many voters reject this member that the rest cannot be a quorum."""
        is_member = self._replica.member_id in self._lists.applied
        if not is_member or not self._refusals:
            return
        # Replaced machines stay listed as learners, and another cluster may have their addresses by now.
        voters = {member.id for member in self._lists.known.values() if not member.is_learner}
        if len(voters - self._refusals.keys()) <= len(voters) // 2:
            first_refusal = next(iter(self._refusals.values()))
            text = str(first_refusal)
            if _OF_ANOTHER_CLUSTER in text:
                text += (
                    ". Correct --initial-cluster, --initial-cluster-token or --data-dir. If this member has lost its "
                    "data directory, see docs/operations/membership.md#a-member-lost-its-disk. To join their cluster "
                    f"without this member's data, keep its directory, add it (kvctl member add) and {_START_ADVICE}"
                )
            self._replica.fail(PeerRefused(text))


def _refusing_peer(text: str) -> NodeId:
    hex_id, _, _ = text.partition(" ")
    return int(hex_id, 16)
