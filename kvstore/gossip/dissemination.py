"""The queue of claims that a member still has to broadcast, ordered by how often each has been sent."""

from typing import final

from kvstore.gossip.messages import Claim


@final
class Broadcasts:
    def __init__(self) -> None:
        # By how often they were passed on, and by the member they are about.
        self._rounds: list[dict[int, Claim]] = [{}]
        self._round_of: dict[int, int] = {}

    def __bool__(self) -> bool:
        return bool(self._round_of)

    def add(self, claim: Claim) -> None:
        """It takes the place of what was said of the same member before."""
        self.drop(claim.member)
        self._rounds[0][claim.member] = claim
        self._round_of[claim.member] = 0

    def drop(self, member: int) -> None:
        if member in self._round_of:
            del self._rounds[self._round_of.pop(member)][member]

    def take(self, count: int, times: int) -> list[Claim]:
        """Up to `count` claims for one message. Each is taken `times` times, and then forgotten."""
        if not self._round_of:
            return []
        chosen: list[Claim] = []
        for claims in self._rounds:
            chosen += list(claims.values())[: count - len(chosen)]
        for claim in chosen:
            taken = self._round_of[claim.member] + 1
            self.drop(claim.member)
            if taken < times:
                if taken == len(self._rounds):
                    self._rounds.append({})
                self._rounds[taken][claim.member] = claim
                self._round_of[claim.member] = taken
        return chosen
