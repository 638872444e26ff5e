"""Qualified task ids. A task gets one when a task of another queue already has the id that it requested."""

from hashlib import blake2b

from kvstore.common.reserved import QUALIFIED_ID, SUBSCRIPTION_QUEUE


def qualified(queue: str, id_: str) -> str:
    return f"{QUALIFIED_ID}{blake2b(queue.encode(), digest_size=8).hexdigest()}/{id_}"


def message_prefixes(subscription: str) -> tuple[str, str]:
    """Return what the ids of a subscription's messages begin with: usually, and if another queue had taken the id."""
    own = f"{subscription}/"
    return own, qualified(SUBSCRIPTION_QUEUE + subscription, own)


def asked_id(id_: str) -> str:
    """Return the id that the task's submitter requested."""
    return id_.removeprefix(QUALIFIED_ID).partition("/")[2] if id_.startswith(QUALIFIED_ID) else id_
