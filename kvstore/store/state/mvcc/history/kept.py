"""Kept prefixes, whose history is never pruned.

The horizon of a kept prefix stays where it was, so readers and the deletion of rows need to know nothing of it. The
retention policy does not look behind the horizon of the other keys, so its work does not grow with what is kept:

    first revision .......... first prunable revision .......... compact revision
          only kept prefixes                     the policy's limits apply
"""

from collections.abc import Iterable
from typing import Final, final

from kvstore.pb.history_pb2 import KeptPrefix
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history.horizon import Horizon

KEPT_MAX: Final = 64  # each kept prefix adds steps to the horizon, and is measured separately
KEPT_PREFIX_BYTES_MAX: Final = 1024


def bounds_of(kept: KeptPrefix) -> tuple[bytes, bytes | None]:
    """Return the interval [low, high) of the kept keys."""
    has_end = bool(kept.prefix.strip(b"\xff"))
    return kept.prefix, schema.after(kept.prefix) if has_end else None


def overlap(prefix: bytes, other: bytes) -> bool:
    """Whether some key begins with both prefixes."""
    return prefix.startswith(other) or other.startswith(prefix)


def _contains(kept: KeptPrefix, low: bytes, high: bytes | None) -> bool:
    _, end = bounds_of(kept)
    ends_within = end is None or (high is not None and high <= end)
    return low.startswith(kept.prefix) and ends_within


@final
class KeptPrefixes:
    def __init__(self, prefixes: Iterable[KeptPrefix]) -> None:
        """prefixes: in key order, and none of them empty."""
        self._prefixes = list(prefixes)
        self.outermost: list[KeptPrefix] = []  # those that lie within no other
        for kept in self._prefixes:
            if not self.outermost or not kept.prefix.startswith(self.outermost[-1].prefix):
                self.outermost.append(kept)
        # How far each key may be pruned.
        self._caps = Horizon.of_prefixes({b"": schema.REVISION_MAX} | {kept.prefix: 0 for kept in self.outermost})

    @property
    def total_bytes(self) -> int:
        return sum([kept.bytes for kept in self.outermost])

    @property
    def daily_bytes(self) -> int:
        return sum([kept.daily_bytes for kept in self.outermost])

    def overlaps(self, prefix: bytes) -> bool:
        return any(overlap(prefix, kept.prefix) for kept in self.outermost)

    def keeps(self, low: bytes, high: bytes | None, revision: int) -> bool:
        """Whether one prefix keeps all changes of the keys [low, high) from `revision` on."""
        return any(kept.from_revision <= revision and _contains(kept, low, high) for kept in self._prefixes)

    def is_complete(self, low: bytes, high: bytes | None) -> bool:
        """Whether the keys [low, high) are kept, and none of them is older than their history."""
        return any(kept.is_complete and _contains(kept, low, high) for kept in self._prefixes)

    def spared(self, horizon: Horizon) -> Horizon:
        """Return `horizon`, lowered so that it prunes no kept key."""
        steps = Horizon.of([(key, min(revision, cap)) for key, revision, cap in horizon.zip_steps(self._caps)])
        topics = {topic: start for topic, start in horizon.topics.items() if not self.overlaps(topic)}
        return Horizon(steps.keys, steps.revisions, topics)

    def lowest_of_others(self, horizon: Horizon) -> int:
        """Return the lowest revision of `horizon` among the keys that are not kept."""
        return min([revision for _, revision, cap in horizon.zip_steps(self._caps) if cap])
