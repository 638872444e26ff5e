"""Checks that all members have the same changes, for `kvctl history verify --cluster`.

The members hash one window of revisions at a time. If their digests differ, a bisection finds the revision.

A restore may have skipped trillions of revisions, which would take as good as for ever. So the window
doubles each time that it was empty, and returns to its normal size once it has changes.
"""

import hashlib
import warnings
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from kvstore.kvctl.failures import Failure

if TYPE_CHECKING:
    from kvstore.client import Client

# Takes the first and the last revision of a window, and returns one digest for each member.
FetchDigests: TypeAlias = Callable[[int, int], Awaitable[list[bytes]]]

_WINDOW_REVISIONS: Final = 20_000  # revisions per digest request
_EMPTY_DIGEST: Final = hashlib.sha256().digest()  # the digest of revisions without any change


class _Window(NamedTuple):
    """The revisions from `first` to `last`, with each member's digest of their changes."""

    first: int
    last: int
    digests: list[bytes]

    @property
    def members_differ(self) -> bool:
        return len(set(self.digests)) > 1

    @property
    def is_empty(self) -> bool:
        return set(self.digests) == {_EMPTY_DIGEST}


class MemberComparison:
    def __init__(self, client: Client, urls: tuple[str, ...], fetch_digests: FetchDigests) -> None:
        self._client = client
        self._urls = urls
        self._fetch_digests = fetch_digests

    async def check_up_to(self, last_revision: int) -> None:
        """Raise Failure if a member does not respond, or if its changes differ."""
        retention = await self._client.history_retention()
        unpruned_from = retention.whole_revision  # before this, only some keys still have their changes
        first = retention.first_revision
        size = _WINDOW_REVISIONS

        while first <= last_revision:
            last = min(first + size - 1, last_revision)
            if size > _WINDOW_REVISIONS:
                last = await self._end_of_enlarged_window(max(first, unpruned_from), last)

            window = await self._read_window(first, last)
            agreed_up_to = await self._require_agreement(window)

            first = agreed_up_to + 1
            size = 2 * size if window.is_empty else _WINDOW_REVISIONS

    async def _end_of_enlarged_window(self, search_from: int, last: int) -> int:
        """End at most one normal window after the next change, since one request cannot hash more changes."""
        with warnings.catch_warnings(action="ignore", category=UserWarning):  # the client warns of skipped revisions
            changes = [change async for change in self._client.history(from_revision=search_from, limit=1)]
        if not changes:
            return last
        return min(last, changes[0].revision + _WINDOW_REVISIONS)

    async def _require_agreement(self, window: _Window) -> int:
        """Return the revision up to which the members agree, or raise Failure with the first one that differs.

        A difference vanishes during the bisection if pruning or an erasure had merely not reached all members yet.
        """
        while window.members_differ:
            if window.first == window.last:
                raise self._difference_failure(window)
            window = await self._bisect(window)
        return window.last

    async def _bisect(self, window: _Window) -> _Window:
        """Return the first half if the members differ in it, and otherwise the second half."""
        middle = (window.first + window.last) // 2
        first_half = await self._read_window(window.first, middle)
        if first_half.members_differ:
            return first_half
        return await self._read_window(middle + 1, window.last)

    async def _read_window(self, first: int, last: int) -> _Window:
        return _Window(first, last, await self._fetch_digests(first, last))

    def _difference_failure(self, window: _Window) -> Failure:
        members = [f"{url} {digest.hex()[:8]}" for url, digest in zip(self._urls, window.digests, strict=True)]
        return Failure(f"the members have different changes in revision {window.first}: {', '.join(members)}")
