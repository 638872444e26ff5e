"""On the leader, adds a process that was started with --join as a learner.

A learner does not count for the quorum, so it may join while voters are down, which is when it is needed.

The process may bring the token of an invitation (`kvctl member invite`). Its id is then derived from the token, and the
token counts as used once a member has had that id.
"""

from typing import Final, final

from kvstore.audit_log.record import recording
from kvstore.errors import TOO_MANY_LEARNERS, Code, KvError
from kvstore.pb.command_pb2 import MemberChange
from kvstore.store.membership.changes.reconfigurer import Reconfigurer
from kvstore.store.membership.failure_detector import FailureDetector
from kvstore.store.membership.peers import Peers
from kvstore.store.membership.rejections import endpoints_of
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.members import MemberRecord, invited_id, member_id, token_hash

# Maximum number of learners when a member joins with --join. Adding a learner by hand is subject to etcd's limit, for
# compatibility. Raft itself needs no limit, and sends a snapshot to only one learner at a time.
JOINED_LEARNERS_MAX: Final = 16


def new_member_id(replica: Replica, peer_urls: list[str]) -> int:
    """Derive an id from the URLs and the time, as etcd does, but never that of a removed member."""
    removed = replica.cluster.removed()
    seconds = replica.wall_clock() // 1_000_000_000
    while True:
        new_id = member_id(peer_urls, str(seconds))
        if new_id and new_id not in removed:
            return new_id
        seconds += 1  # a member with these URLs was added and removed within this second


@final
class LearnerJoins:
    def __init__(
        self, replica: Replica, peers: Peers, failure_detector: FailureDetector, reconfigurer: Reconfigurer
    ) -> None:
        self._replica = replica
        self._peers = peers
        self._failure_detector = failure_detector
        self._reconfigurer = reconfigurer

    async def admit(self, peer_urls: list[str], token: str = "") -> int:
        """Add the process at these URLs, unless an earlier request has done so. Returns its id. Raises KvError."""
        async with self._reconfigurer.exclusive():
            existing = self._peers.member_at(peer_urls)
            if existing is None:
                return await self._add_learner(peer_urls, token)
            self._check_repeated_join(existing, peer_urls, token)
            return existing.id

    async def _add_learner(self, peer_urls: list[str], token: str) -> int:
        if token:
            self._check_invitation(token)
            new_id = invited_id(token)
        else:
            new_id = new_member_id(self._replica, peer_urls)
        await self._make_room()

        learner = MemberRecord(id=new_id, peer_urls=tuple(peer_urls), is_learner=True)
        await self._reconfigurer.commit(MemberChange(op=MemberChange.ADD, member=learner.message()), learners=(new_id,))
        return new_id

    def _check_invitation(self, token: str) -> None:
        cluster = self._replica.cluster
        used_ids = [member.id for member in cluster.members()] + cluster.removed()
        # Invitations expire at a time in seconds. An unknown token counts as expired.
        expires_at = cluster.invitations().get(token_hash(token), 0) * 1_000_000_000
        if invited_id(token) in used_ids:
            reason = "has been used by another member"
        elif expires_at <= self._replica.agreed_time():
            reason = "is unknown or has expired"
        else:
            return
        raise KvError(
            Code.PERMISSION_DENIED, f"kvstore: this --join-token {reason}; `kvctl member invite` prints a new one"
        )

    async def _make_room(self) -> None:
        if len(self._peers.learners()) >= JOINED_LEARNERS_MAX:
            evicted_id = self._longest_unreachable_learner()
            with recording("AutopilotRemove", request={"ID": f"{evicted_id:x}"}):
                await self._reconfigurer.commit_removal(evicted_id)

    def _longest_unreachable_learner(self) -> int:
        """Return the learner to remove to make room for a new one. Raises KvError if none has long been unreachable.

        Each replaced voter becomes a learner, so without such removals the learners would eventually reach their limit.
        """
        config = self._replica.config
        disconnected_by = self._replica.now() - config.replace_after
        is_reached = self._failure_detector.is_reached
        unreached = [learner.id for learner in self._peers.learners() if not is_reached(learner.id)]
        links = [link for link in self._peers.links() if link.member in unreached and link.since <= disconnected_by]
        may_remove = config.autopilot and config.replace_after  # a `replace_after` of 0 means never
        if not links or not may_remove:
            raise TOO_MANY_LEARNERS.fresh()
        return min(links, key=lambda link: (link.since, link.member)).member

    def _check_repeated_join(self, existing: MemberRecord, peer_urls: list[str], token: str) -> None:
        """Refuse a join under a known member's id, unless that member is a learner that has never had any data.

        Such a learner has acknowledged nothing, so its id is safe to reuse.
        """
        has_had_data = bool(existing.instance)  # the id of its data directory
        if has_had_data or sorted(existing.peer_urls) != sorted(peer_urls):
            raise self._urls_taken_error(existing)
        if not existing.is_learner:
            raise KvError(
                Code.FAILED_PRECONDITION,
                f"kvstore: this member was added as a voter ({existing.id:x}) and has never started; start it with "
                "--initial-cluster and --initial-cluster-state, instead of --join",
            )
        if token and existing.id != invited_id(token):  # the token would stay valid for another member
            raise KvError(
                Code.FAILED_PRECONDITION,
                f"kvstore: this member was already added without this --join-token; run "
                f"`kvctl member remove {existing.id:x}`, then start it again",
            )

    def _urls_taken_error(self, existing: MemberRecord) -> KvError:
        what = f"{existing.name or 'a member'} ({existing.id:x}) has these peer URLs"
        remove = f"kvctl member remove {existing.id:x}{endpoints_of(self._replica.config.advertise_client_urls)}"
        return KvError(
            Code.FAILED_PRECONDITION,
            f"kvstore: {what} already. If this is that member, start it with its old data directory. If that is gone, "
            f"it must come back as a new one: {remove}; then start it again",
        )
