"""The queue of updates that a member still has to broadcast, ordered by how often each has been sent."""

from typing import final

from kvstore.gossip.messages import Update


@final
class Broadcasts:
    def __init__(self) -> None:
        # `_by_times_sent[n]` holds the updates that have been sent n times, keyed by the member that each is about.
        self._by_times_sent: list[dict[int, Update]] = [{}]
        self._times_sent: dict[int, int] = {}  # by member

    def __bool__(self) -> bool:
        return bool(self._times_sent)

    def add(self, update: Update) -> None:
        """Queue an update. It replaces any earlier update about the same member."""
        self.drop(update.member)
        self._by_times_sent[0][update.member] = update
        self._times_sent[update.member] = 0

    def drop(self, member: int) -> None:
        if member in self._times_sent:
            times_sent = self._times_sent.pop(member)
            del self._by_times_sent[times_sent][member]

    def take(self, count: int, times: int) -> list[Update]:
        """Return up to `count` updates for one message. An update is dropped after it was returned `times` times."""
        if not self._times_sent:
            return []

        chosen: list[Update] = []
        for updates in self._by_times_sent:
            room = count - len(chosen)
            chosen += list(updates.values())[:room]

        for update in chosen:
            times_sent = self._times_sent[update.member] + 1
            self.drop(update.member)
            if times_sent < times:
                if times_sent == len(self._by_times_sent):
                    self._by_times_sent.append({})
                self._by_times_sent[times_sent][update.member] = update
                self._times_sent[update.member] = times_sent
        return chosen
