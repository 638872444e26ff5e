"""The parameters of the protocol. The defaults are those of HashiCorp's memberlist for a local network."""

from dataclasses import dataclass
from math import ceil, log, log10


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The timings and limits of the gossip protocol. Times are in seconds."""

    probe_interval: float = 1.0
    probe_timeout: float = 0.5  # time to wait for a direct ack before requesting indirect pings
    helpers: int = 3  # members that are asked for an indirect ping; scaled by log10 of the cluster size
    health_max: int = 7  # the highest local health score; timeouts are multiplied by 1 + the score
    suspicion_factor: int = 4  # a confirmed suspicion lasts this many probe intervals, times log10(cluster size)
    suspicion_stretch: int = 6  # an unconfirmed suspicion lasts this many times as long
    confirmations: int = 2  # number of confirmations needed to shorten a suspicion to its minimum
    spread_interval: float = 0.2  # the time between extra messages that carry only pending updates
    spread_members: int = 3  # how many members get a message of updates in each `spread_interval`
    spread_factor: int = 4  # each update is sent this many times, scaled by log10 of the cluster size
    updates_max: int = 32  # maximum number of updates per message

    def suspicion_seconds(self, members: int, confirmed: int) -> float:
        """Return how long a member stays suspected before it is declared dead.

        `members` is the size of the cluster, including this member. `confirmed` is the number of other members that
        have confirmed the suspicion.
        """
        shortest = self.suspicion_factor * max(1.0, log10(members)) * self.probe_interval
        possible_confirmations = members - 2  # excludes the suspect and the member that first suspected it
        if self.confirmations > possible_confirmations:
            return shortest  # the cluster is too small for that many confirmations
        longest = shortest * self.suspicion_stretch
        # Lifeguard's formula: the time falls with the logarithm of the number of confirmations.
        reduction = (longest - shortest) * log(confirmed + 1) / log(self.confirmations + 1)
        return max(shortest, longest - reduction)

    def helpers_among(self, members: int) -> int:
        """Return how many members to ask for an indirect ping.

        A large cluster asks more members, because false suspicions would otherwise crowd out the true ones.
        """
        return round(self.helpers * max(1.0, log10(members)))

    def spread_times(self, members: int) -> int:
        """Return how many times each update is sent in a cluster of this size."""
        return self.spread_factor * ceil(log10(members + 1))
