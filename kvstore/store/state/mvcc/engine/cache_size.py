"""Chooses the size of RocksDB's block cache.

The cache holds blocks of small rows. Large values bypass it, and the kernel's page cache keeps all files anyway, so a
small share of the store is enough.
"""

from typing import Final

from kvstore.common.memory_limits import usable_bytes

CACHE_BYTES_MIN: Final = 32 << 20
_CACHE_BYTES_MAX: Final = 1 << 30
_QUOTA_FRACTION: Final = 256
_MEMORY_FRACTION: Final = 16


def default_cache_bytes(quota_bytes: int) -> int:
    """Return the size for a member with this `--quota-backend-bytes`, which is negative if there is no quota."""
    size = min(usable_bytes() // _MEMORY_FRACTION, _CACHE_BYTES_MAX)
    if quota_bytes >= 0:
        size = min(size, quota_bytes // _QUOTA_FRACTION)
    return max(size, CACHE_BYTES_MIN)
