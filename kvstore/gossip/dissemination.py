"""The queue of updates that a member still has to broadcast, ordered by how often each has been sent."""

from typing import final

from kvstore.gossip.messages import Update


@final
class Broadcasts:
    def __init__(self) -> None:
        # `_rounds[n]` holds the updates that have been sent n times, keyed by the member that each is about.
        self._rounds: list[dict[int, Update]] = [{}]
        self._round_of: dict[int, int] = {}

    def __bool__(self) -> bool:
        return bool(self._round_of)

    def add(self, update: Update) -> None:
        """Queue an update. It replaces any earlier update about the same member."""
        self.drop(update.member)
        self._rounds[0][update.member] = update
        self._round_of[update.member] = 0

    def drop(self, member: int) -> None:
        if member in self._round_of:
            times_sent = self._round_of.pop(member)
            del self._rounds[times_sent][member]

    def take(self, count: int, times: int) -> list[Update]:
        """Return up to `count` updates for one message. An update is dropped after it was returned `times` times."""
        if not self._round_of:
            return []

        chosen: list[Update] = []
        for updates in self._rounds:
            room = count - len(chosen)
            chosen += list(updates.values())[:room]

        for update in chosen:
            taken = self._round_of[update.member] + 1
            self.drop(update.member)
            if taken < times:
                if taken == len(self._rounds):
                    self._rounds.append({})
                self._rounds[taken][update.member] = update
                self._round_of[update.member] = taken
        return chosen
