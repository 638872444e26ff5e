"""The form of the id that a task gets when a task of another queue has taken its own, for members and workers."""

from hashlib import blake2b
from typing import Final

QUALIFIED: Final = "kvstore/id/"  # + a hash of the queue, a slash and the id that was asked for


def qualified(queue: str, id_: str) -> str:
    return f"{QUALIFIED}{blake2b(queue.encode(), digest_size=8).hexdigest()}/{id_}"


def asked_id(id_: str) -> str:
    """The id that the task's submitter has asked for."""
    return id_.removeprefix(QUALIFIED).partition("/")[2] if id_.startswith(QUALIFIED) else id_
