"""One member's view of the cluster: who is alive, and which updates it still has to pass on.

    ALIVE --a probe fails--> SUSPECT --the suspicion expires--> DEAD

An incarnation is a version number that only the member itself raises. A member that hears "suspect in incarnation 5"
about itself refutes that with "alive in incarnation 6", which overrides every update about an earlier incarnation.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import final

from kvstore.gossip.config import Config
from kvstore.gossip.dissemination import Broadcasts
from kvstore.gossip.messages import Kind, Message, State, Update


@dataclass(slots=True)
class Record:
    """What this member knows about another member."""

    state: State = State.ALIVE  # a member counts as alive until it is suspected
    incarnation: int = 0  # 0 until an update about the member has arrived


@dataclass(slots=True)
class _Suspicion:
    began: float
    deadline: float  # time at which the suspect is declared dead; each new accuser makes it earlier
    accusers: set[int]  # the members that have reported this suspicion

    @property
    def confirmations(self) -> int:
        return len(self.accusers) - 1  # the first accuser raised the suspicion


@final
class ClusterView:
    def __init__(
        self, member_id: int, incarnation: int, config: Config, on_change: Callable[[int, State, State], None]
    ) -> None:
        """`on_change` is called with another member's ID, its old state and its new state."""
        self.member_id = member_id
        self.incarnation = incarnation
        self.health_score = 0  # Lifeguard's local health score, from 0 (healthy) to config.health_max
        self.records: dict[int, Record] = {}
        self._suspicions: dict[int, _Suspicion] = {}  # by member
        self.broadcasts = Broadcasts()
        self.broadcasts.add(Update(member_id, State.ALIVE, incarnation, member_id))
        self._config = config
        self._on_change = on_change

    @property
    def cluster_size(self) -> int:
        return len(self.records) + 1  # this member has no record of itself

    @property
    def has_suspicions(self) -> bool:
        return bool(self._suspicions)

    def is_reachable(self, member: int) -> bool:
        return self.records[member].state is not State.DEAD

    def remove(self, member: int) -> None:
        del self.records[member]
        self._suspicions.pop(member, None)
        self.broadcasts.drop(member)

    def change_health_score(self, change: int) -> None:
        self.health_score = min(max(self.health_score + change, 0), self._config.health_max)

    def expire_suspicions(self, now: float) -> None:
        expired = [member for member, suspicion in self._suspicions.items() if now >= suspicion.deadline]
        for member in expired:
            self.merge(now, Update(member, State.DEAD, self.records[member].incarnation, self.member_id))

    def build_message(self, to: int, kind: Kind, number: int = 0, about: int = 0) -> Message:
        """Build a message, and piggyback pending updates on it, which counts as one transmission of each.

        `number` identifies the ping, if any. `about` is the member that an ASK wants pinged.
        """
        updates = self.broadcasts.take(self._config.updates_max, self._config.spread_times(self.cluster_size))
        record = self.records[to]
        if record.state is not State.ALIVE:  # the recipient must learn of the suspicion, so that it can refute it
            updates.append(Update(to, record.state, record.incarnation, self.member_id))
        return Message(to, self.member_id, self.incarnation, kind, number, about, tuple(updates))

    def merge(self, now: float, update: Update) -> None:
        """Apply an update if it is newer than what this member knows, and pass it on."""
        if update.member == self.member_id:
            if update.state is not State.ALIVE and update.incarnation >= self.incarnation:
                self._refute(update.incarnation)
            return

        record = self.records.get(update.member)
        if record is None or update.incarnation < record.incarnation:
            return
        # Within one incarnation, an update counts only if its state is worse: ALIVE < SUSPECT < DEAD.
        if update.incarnation > record.incarnation or update.state > record.state:
            self._apply(now, update, record)
        elif update.state is State.SUSPECT and record.state is State.SUSPECT:
            self._confirm_suspicion(update)

    def _refute(self, incarnation: int) -> None:
        """Announce that this member is alive, although it was suspected or declared dead in `incarnation`."""
        self.incarnation = incarnation + 1
        self.change_health_score(1)
        self.broadcasts.add(Update(self.member_id, State.ALIVE, self.incarnation, self.member_id))

    def _apply(self, now: float, update: Update, record: Record) -> None:
        old_state = record.state
        is_first_update = record.incarnation == 0
        record.state = update.state
        record.incarnation = update.incarnation

        self._suspicions.pop(update.member, None)
        if update.state is State.SUSPECT:
            deadline = now + self._suspicion_seconds(confirmed=0)
            self._suspicions[update.member] = _Suspicion(now, deadline, accusers={update.by})

        if update.state is not old_state:
            self.broadcasts.add(update)
            self._on_change(update.member, old_state, update.state)
        elif not is_first_update:  # a first update is new only to this member, which has just started
            self.broadcasts.add(update)

    def _confirm_suspicion(self, update: Update) -> None:
        """If the update comes from a new accuser, shorten the suspicion and broadcast the update."""
        suspicion = self._suspicions[update.member]
        accusers = suspicion.accusers
        if update.by not in accusers and suspicion.confirmations < self._config.confirmations:
            accusers.add(update.by)
            suspicion.deadline = suspicion.began + self._suspicion_seconds(suspicion.confirmations)
            self.broadcasts.add(update)

    def _suspicion_seconds(self, confirmed: int) -> float:
        return self._config.suspicion_seconds(self.cluster_size, confirmed)
