"""Encodes the row keys of many consecutive changes at once, which makes big deletes faster.

The changes share a revision, and `sub` is the position of each within it. Every row key ends in the sub, as four bytes.
Up to 256 consecutive subs differ only in the last byte, so everything before that byte is encoded once for all of them.
"""

from typing import Final

from kvstore.mvcc import schema

_SINGLE_BYTES: Final = [bytes((number,)) for number in range(256)]


def event_row_list(revision: int, first_sub: int, count: int) -> list[bytes]:
    """Return `schema.event_row` for each of `count` changes."""
    return _with_subs(schema.event_from(revision), first_sub, count)


def version_row_list(keys: list[bytes], revision: int, first_sub: int) -> list[bytes]:
    """Return `schema.version_key` for a change of each key. In these rows, the revision and the sub are inverted."""
    if 0 in b"".join(keys):
        keys = [schema.escape_zeros(key) for key in keys]
    head = schema.KEY_END + schema.pack_u64(schema.REVISION_MAX - revision)
    last_sub = first_sub + len(keys) - 1
    # Inverted subs descend. So encode them in ascending order from that of the last change, and then reverse them.
    tails = _with_subs(head, schema.SUB_MAX - last_sub, len(keys))
    return [schema.VERSION + key + tail for key, tail in zip(keys, reversed(tails), strict=True)]


def _with_subs(head: bytes, first_sub: int, count: int) -> list[bytes]:
    """Return `head` + sub for `count` consecutive subs.

    For example, the subs 254 to 257 take two rounds: 00 00 00 with fe and ff, and then 00 00 01 with 00 and 01.
    """
    rows: list[bytes] = []
    while len(rows) < count:
        next_sub = first_sub + len(rows)
        missing = count - len(rows)
        upper_bytes, lowest_byte = divmod(next_sub, 256)
        shared_start = head + upper_bytes.to_bytes(3, "big")
        last_bytes = _SINGLE_BYTES[lowest_byte : lowest_byte + missing]  # stops at ff
        rows += [shared_start + last_byte for last_byte in last_bytes]
    return rows
