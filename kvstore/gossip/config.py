"""The parameters of the protocol. The defaults are those of HashiCorp's memberlist for a local network."""

from dataclasses import dataclass
from math import ceil, log, log10


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """Times are in seconds."""

    probe_interval: float = 1.0
    probe_timeout: float = 0.5  # for a direct answer, before others are asked
    helpers: int = 3  # times the logarithm of the members
    health_max: int = 7  # a member that doubts itself gives the others up to 1 + this times as long
    suspicion_factor: int = 4  # probes, times the logarithm of the members: how long a confirmed suspicion lasts
    suspicion_stretch: int = 6  # times as long, if nobody confirms it
    confirmations: int = 2  # by so many others make it as short as it gets
    spread_interval: float = 0.2  # between messages that only carry news; without news there are none
    spread_members: int = 3  # that get one each time
    spread_factor: int = 4  # times the logarithm of the members: how often each update is passed on
    updates_max: int = 32  # in a message

    def suspicion_seconds(self, members: int, confirmed: int) -> float:
        """members: all, this one included. confirmed: by how many others than the first who suspected."""
        shortest = self.suspicion_factor * max(1.0, log10(members)) * self.probe_interval
        wanted = self.confirmations
        if wanted > members - 2:
            return shortest  # there are too few to confirm anything
        longest = shortest * self.suspicion_stretch
        return max(shortest, longest - (longest - shortest) * log(confirmed + 1) / log(wanted + 1))

    def helpers_among(self, members: int) -> int:
        """More in a large cluster: everybody passes on each false suspicion, and too many crowd out the true ones."""
        return round(self.helpers * max(1.0, log10(members)))

    def spread_times(self, members: int) -> int:
        return self.spread_factor * ceil(log10(members + 1))
