"""Compares the keys that a source has with those that are stored."""

import time
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Self

from kvstore.client.types import KeyValue
from kvstore.common.reserved import RESERVED_KEYS
from kvstore.kvctl.copying import KeyRange, range_pages, read_deadlines

if TYPE_CHECKING:
    from kvstore.client import Client

DRIFT_SECONDS: Final = 5.0  # a smaller difference between two deadlines comes from the time that requests take


@dataclass(slots=True)
class Edit:
    """A key as it is stored, and as the source has it. A deadline is the Unix time at which the key expires."""

    key: bytes
    before: KeyValue | None
    after: KeyValue | None
    before_deadline: float | None = None
    after_deadline: float | None = None
    # Only the history has these, in seconds. 0 means no TTL, and None that it is unknown.
    before_ttl: float | None = None
    after_ttl: float | None = None

    @classmethod
    def put(cls, key: bytes, value: bytes, deadline: float | None, *, is_leased: bool = False) -> Self:
        after = KeyValue(key, value, create_revision=0, mod_revision=0, version=0, lease=int(is_leased))
        return cls(key, before=None, after=after, after_deadline=deadline)

    @property
    def size(self) -> int:
        return len(self.key) + (len(self.after.value) if self.after else 0)

    @property
    def changes_nothing(self) -> bool:
        if self.before is None or self.after is None or self.before.value != self.after.value:
            return False
        return abs((self.before_deadline or 0) - (self.after_deadline or 0)) <= DRIFT_SECONDS

    @property
    def skip_reason(self) -> str | None:
        """The words that follow "Keys skipped because they", if the store or a running program owns the key."""
        if self.key.startswith(RESERVED_KEYS):
            return "are the store's own, such as messages, offsets or stream versions"
        if (self.before and self.before.lease) or (self.after and self.after.lease):
            return "have or had a lease"
        return None


async def compare(
    client: Client, keys: KeyRange, revision: int, puts: Iterable[Edit], *, with_ttls: bool
) -> AsyncIterator[Edit]:
    """Yield an edit for each key that is stored in the range or is among `puts`, also if it changes nothing."""
    unmatched = {edit.key: edit for edit in puts}
    async for page in range_pages(client, keys, revision):
        deadlines = await read_deadlines(client, [kv.key for kv in page]) if with_ttls else {}
        for kv in page:
            edit = unmatched.pop(kv.key, None) or Edit(kv.key, before=None, after=None)
            # A key that has gone since `revision` may have expired, and must not pass for a permanent one.
            deadline = deadlines.get(kv.key, time.time()) if with_ttls else None
            yield replace(edit, before=kv, before_deadline=deadline)
    for edit in unmatched.values():
        yield edit
