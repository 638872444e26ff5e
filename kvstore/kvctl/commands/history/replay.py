"""`kvctl history replay` and `verify`: rebuild the store from its changes, and compare the result with the members."""

import hashlib
import tempfile
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.kvctl.changes import at_arguments, point_option, revision_text
from kvstore.kvctl.commands.history.replica import Digest, Replica, new_replica, row_of
from kvstore.kvctl.endpoints import Cluster, query_each, raise_failures, targets
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import quote, say
from kvstore.kvctl.session import Session, SimpleOrJson

if TYPE_CHECKING:
    from kvstore.client import PastKeys


_WINDOW_REVISIONS: Final = 20_000  # revisions per digest request
_EMPTY_DIGEST: Final = hashlib.sha256().digest()  # the digest of revisions without any change


async def history_replay(
    session: SimpleOrJson,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The SQLite file to create.", show_default=False)],
    at: Annotated[str, point_option("--at", "Stop at this point (default: now)")] = "",
) -> None:
    """Rebuild all keys from their changes alone, into the table `keys` of a new SQLite file.

    The table `ttls` has their TTLs in seconds. Nothing is written to the cluster.

    Examples:

    kvctl history replay friday.sqlite --at "friday 18:00"

    sqlite3 friday.sqlite "SELECT count(*) FROM keys WHERE CAST(key AS TEXT) LIKE 'config/%'"
    """
    # This read only serves to resolve --at to a revision.
    state = await session.client.state_at(**at_arguments(at), keys_only=True, limit=1)
    with new_replica(file) as replica:
        await replica.rebuild(session.client, state.revision)
        await replica.add_ttls(session.client, state.revision)
        if replica.has_erased:
            say("Some past values were erased, and are empty in the file if their keys had them at that point")
        digest = replica.digest()
    session.show(
        {"revision": state.revision, "changes": replica.change_count, "keys": digest.count, "sha256": str(digest)},
        f"wrote {digest.count} keys of {revision_text(state.revision, state.time_ns)}, to {file}",
        f"sha256 {digest}",
    )


async def history_verify(
    session: SimpleOrJson,
    at: Annotated[str, point_option("--at", "Compare the keys as of this point (default: now)")] = "",
    cluster: Cluster = False,
) -> None:
    """Rebuild all keys from their changes, and verify that the result matches the store.

    On a mismatch, the command prints the first differing key and exits with code 1. TMPDIR needs space for all keys.
    With --cluster, it also checks that all members have the same changes on disk.

    Examples:

    kvctl history verify

    kvctl history verify --cluster
    """
    state = await session.client.state_at(**at_arguments(at))
    store_digest = Digest()
    async for kv in state:
        store_digest.add(row_of(kv))
    with tempfile.TemporaryDirectory() as folder, new_replica(Path(folder) / "keys.sqlite") as replica:
        await replica.rebuild(session.client, state.revision)
        if str(replica.digest()) != str(store_digest):
            key = await _first_differing_key(await session.client.state_at(revision=state.revision), replica)
            raise Failure(f"replaying the changes does not reproduce revision {state.revision}: {quote(key)} differs")
    document = {
        "revision": state.revision,
        "changes": replica.change_count,
        "keys": store_digest.count,
        "sha256": str(store_digest),
    }
    point_text = revision_text(state.revision, state.time_ns)
    lines = [
        f"{replica.change_count} changes make the same {store_digest.count} keys as the store has, at {point_text}"
    ]
    if cluster:
        member_count = await _compare_members(session, state.revision)
        document["members"] = member_count
        lines.append(f"all {member_count} members have the same changes")
    session.show(document, *lines, f"sha256 {store_digest}")


async def _first_differing_key(state: "PastKeys", replica: Replica) -> bytes:
    """Return the first key in which the store and the replica differ. Both list their keys in order."""
    rows = replica.rows()
    async for kv in state:
        row = next(rows, None)
        if row != row_of(kv):
            # If the two keys differ, the smaller one is missing from the other side.
            return min(kv.key, row.key) if row else kv.key
    return next(rows).key  # the replica has more keys than the store


async def _compare_members(session: Session, last_revision: int) -> int:
    """Check that all members have the same changes up to `last_revision`, and return the number of members.

    The members hash one window of revisions at a time. A restore with --bump-revision may have skipped a billion
    revisions, which would take 50,000 windows. So the window doubles each time that it was empty, and returns to its
    normal size once it has changes. Raises Failure if a member does not respond or its changes differ.
    """
    urls = await targets(session, cluster=True)
    retention = await session.client.history_retention()
    all_keys_retained_from = retention.whole_revision
    window_start = retention.first_revision
    window_size = _WINDOW_REVISIONS
    while window_start <= last_revision:
        window_end = min(window_start + window_size - 1, last_revision)
        if window_size > _WINDOW_REVISIONS:
            # An enlarged window could reach far beyond the skipped revisions, and cover too many changes for one
            # request. So it ends at most one normal window after the next change.
            next_revision = await _next_changed_revision(session, max(window_start, all_keys_retained_from))
            if next_revision is not None:
                window_end = min(window_end, next_revision + _WINDOW_REVISIONS)

        digests = await _digests(session, urls, window_start, window_end)
        if _differ(digests):
            # `_bisect` raises Failure, unless the difference has disappeared in the meantime.
            window_end = await _bisect(session, urls, window_start, window_end, digests)

        was_empty = set(digests) == {_EMPTY_DIGEST}
        window_size = 2 * window_size if was_empty else _WINDOW_REVISIONS
        window_start = window_end + 1
    return len(urls)


async def _next_changed_revision(session: Session, start: int) -> int | None:
    """Return the first revision from `start` on that has a change, or None if there is none."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):  # the client warns if `start` was skipped
        changes = [change async for change in session.client.history(from_revision=start, limit=1)]
    return changes[0].revision if changes else None


def _differ(digests: list[bytes]) -> bool:
    return len(set(digests)) > 1


async def _bisect(session: Session, urls: tuple[str, ...], first: int, last: int, digests: list[bytes]) -> int:
    """Raise Failure with the first revision in which the members differ.

    If the difference disappears in the meantime, return the revision up to which they agree.
    """
    while _differ(digests) and first < last:
        middle = (first + last) // 2
        digests = await _digests(session, urls, first, middle)
        if _differ(digests):
            last = middle
        else:
            first = middle + 1
            digests = await _digests(session, urls, first, last)

    if _differ(digests):
        members = ", ".join(f"{url} {digest.hex()[:8]}" for url, digest in zip(urls, digests, strict=True))
        raise Failure(f"the members have different changes in revision {first}: {members}")
    return last


async def _digests(session: Session, urls: tuple[str, ...], first: int, last: int) -> list[bytes]:
    """Fetch each member's digest of the changes from revision `first` to `last`. Raises Failure."""
    responses = await query_each(session, urls, lambda client, url: client.history_digest(url, first, last))
    await raise_failures(session, "history", responses)
    return [response for _, response in responses if isinstance(response, bytes)]
