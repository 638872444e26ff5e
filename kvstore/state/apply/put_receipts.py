"""Checks and stores the receipts (receipts.py) of many plain puts at once, which is faster than one by one.

    user_tags = user_tags_of(tags, user)
    names = names_if_all_new(receipts, user_tags)
    if names is not None:
        revisions = ...  # apply the puts
        remember_puts(receipts, names, user_tags, revisions)

A *receipt* is the stored outcome of a request with an idempotency key, by which a retry is recognised.

    user tag   DIGEST GENERATION KEY [0x00 USER]   the request's idempotency tag, and its user
    name              GENERATION KEY [0x00 USER]   identifies the receipt's row
    head       DIGEST KIND REVISION                begins the receipt; with the kind INLINE, the response follows

A *generation* is a period of time, and is *live* while its receipts are kept.
"""

from kvstore.mvcc.receipts import GENERATION_BYTES
from kvstore.state.receipts import GENERATION_AT, INLINE, RECEIPT_HEAD, Receipts, user_suffix


def user_tags_of(tags: list[bytes], user: str) -> list[bytes]:
    if not user:
        return tags
    suffix = user_suffix(user)
    return [tag + suffix for tag in tags]


def names_if_all_new(receipts: Receipts, user_tags: list[bytes]) -> list[bytes] | None:
    """Return the name for each new receipt, or None if any put is a repeat or has an out-of-range timestamp."""
    # Usually all tags have the same live generation. Each receipt then has only one possible name, the end of its tag.
    names = [tag[GENERATION_AT:] for tag in user_tags]
    # If the lowest and the highest name begin with the same generation, so do all names between them.
    generation = min(names)[:GENERATION_BYTES]
    is_one_generation = max(names).startswith(generation)
    if is_one_generation and generation in receipts.live_generations:
        return names if _are_new(receipts, names) else None
    return _names_across_generations(receipts, user_tags)


def _names_across_generations(receipts: Receipts, user_tags: list[bytes]) -> list[bytes] | None:
    new_names: list[bytes] = []
    names_to_check: list[bytes] = []
    for tag in user_tags:
        # A key without a timestamp may have a receipt in the current generation, which comes first, or the previous.
        possible_names = receipts.possible_names(tag)
        if not possible_names:
            return None
        new_names.append(possible_names[0])
        names_to_check += possible_names
    return new_names if _are_new(receipts, names_to_check) else None


def _are_new(receipts: Receipts, names: list[bytes]) -> bool:
    are_distinct = len(set(names)) == len(names)
    return are_distinct and not receipts.rows.has_any(names)


def remember_puts(receipts: Receipts, names: list[bytes], user_tags: list[bytes], revisions: list[int]) -> None:
    """Store the receipts. Each is only a head, since the response to a plain put is empty."""
    pack = RECEIPT_HEAD.pack  # looked up once, for speed; it keeps only the DIGEST of a tag
    rows = receipts.rows
    for index, tag in enumerate(user_tags):
        rows.put_receipt(names[index], pack(tag, INLINE, revisions[index]))
