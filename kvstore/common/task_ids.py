"""The form of the id that a task gets when a task of another queue has taken its own, for members and workers."""

from hashlib import blake2b

from kvstore.common.reserved import QUALIFIED_ID


def qualified(queue: str, id_: str) -> str:
    return f"{QUALIFIED_ID}{blake2b(queue.encode(), digest_size=8).hexdigest()}/{id_}"


def asked_id(id_: str) -> str:
    """The id that the task's submitter has asked for."""
    return id_.removeprefix(QUALIFIED_ID).partition("/")[2] if id_.startswith(QUALIFIED_ID) else id_
