"""When a store counts as nearly full, and whether a compaction would help it."""

from typing import Final

HIGH_SHARE: Final = 0.8  # at this share of its quota or above, the store is nearly full
CROWDED_SHARE: Final = 0.9  # above this share, the first producers of tasks and messages are refused
RECENT_SHARE: Final = 0.25  # the share of the free space in which a compaction keeps recent revisions for watchers


def slack_bytes(quota: int) -> int:
    """Return the size that is not worth reclaiming. Old revisions and topic keys may each keep it."""
    return quota // 16


def has_room(size: int, quota: int) -> bool:
    """Whether a store of this size is not nearly full."""
    return size < HIGH_SHARE * quota


def recent_bytes(live_bytes: int, quota: int) -> int:
    """Return how many bytes of recent revisions a compaction leaves for watchers."""
    return int(RECENT_SHARE * max(quota - live_bytes, 0))


def is_compaction_enough(live_bytes: int, quota: int) -> bool:
    """Whether a compaction makes lasting room: even once the recent revisions have grown to their full share."""
    return has_room(live_bytes + recent_bytes(live_bytes, quota), quota)
