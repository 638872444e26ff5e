"""Key ranges: etcd's (key, range_end) pairs as half-open intervals."""


def range_bounds(key: bytes, range_end: bytes) -> tuple[bytes, bytes | None]:
    """Return the interval [low, high) that (key, range_end) means. `high` is None if there is no upper bound."""
    if not range_end:
        return key, key + b"\0"
    if range_end == b"\0":
        return key, None
    return key, range_end


def contains(low: bytes, high: bytes | None, key: bytes) -> bool:
    return low <= key and (high is None or key < high)
