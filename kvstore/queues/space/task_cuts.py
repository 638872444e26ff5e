"""Divides a limit of finished tasks among its queues, so that the largest lose their results first.

A *cut* is the number of bytes that a queue gives up.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple


class QueueUsage(NamedTuple):
    name: str
    # The bytes that pruning the queue's finished tasks would free. Tasks that have their own `keep` are not pruned.
    prunable_bytes: int
    # The prefixes of the quotas that cover the queue.
    prefixes: Sequence[bytes] = ()


def cut_largest_first[Key](sizes: dict[Key, int], needed: int) -> dict[Key, int]:
    """Return how much each size gives up, if the largest are cut down to a common level until `needed` is free.

    For example, to free 6 from {a: 10, b: 6, c: 1}, the level is 5 and the result is {a: 5, b: 1}.
    Nothing is cut if `needed` is 0 or less.
    """
    descending = sorted(sizes.values(), reverse=True)
    total = 0
    level = 0
    for count, (size, next_size) in enumerate(pairwise([*descending, 0]), start=1):
        total += size
        level = max((total - needed) // count, 0)  # the level if only the `count` largest are cut
        if level >= next_size:
            break
    return {key: size - level for key, size in sizes.items() if size > level}


def cuts_for_limits(
    queues: Sequence[QueueUsage], finished_bytes: Mapping[bytes, int], limits: Mapping[bytes, int]
) -> dict[str, int]:
    """Return the cuts that bring the finished tasks under each prefix down to the limit of that prefix.

    Inner prefixes come first. If a/b/ is 10 bytes over its limit and a/ is 15 over, then a/b/ gives up 10, which also
    count for a/. Only the other 5 are taken from all queues under a/.
    """
    queue_sizes: dict[bytes, dict[str, int]] = {}  # prefix -> queue -> prunable bytes
    for queue in queues:
        for prefix in queue.prefixes:
            queue_sizes.setdefault(prefix, {})[queue.name] = queue.prunable_bytes

    cuts: dict[str, int] = {}
    for prefix in sorted(queue_sizes.keys() & limits.keys(), reverse=True):
        earlier_cuts = {name: cuts.get(name, 0) for name in queue_sizes[prefix]}
        remaining = {name: size - earlier_cuts[name] for name, size in queue_sizes[prefix].items()}
        excess = finished_bytes[prefix] - sum(earlier_cuts.values()) - limits[prefix]
        for name, cut in cut_largest_first(remaining, excess).items():
            cuts[name] = earlier_cuts[name] + cut
    return cuts
