"""The limit on durations, which clients and members share."""

from typing import Final

# 100 years, so that a time plus a duration fits into 64 bits of nanoseconds. Apply depends on it.
DURATION_MS_MAX: Final = 100 * 365 * 86_400_000
