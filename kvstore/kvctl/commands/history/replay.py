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


_STEP_REVISIONS: Final = 20_000  # revisions per digest request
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
    past = await session.client.state_at(**at_arguments(at), keys_only=True, limit=1)
    with new_replica(file) as replica:
        await replica.rebuild(session.client, past.revision)
        await replica.add_ttls(session.client, past.revision)
        if replica.has_erased:
            say("Some past values were erased, and are empty in the file if their keys had them at that point")
        digest = replica.digest()
    session.show(
        {"revision": past.revision, "changes": replica.changes, "keys": digest.count, "sha256": str(digest)},
        f"wrote {digest.count} keys of {revision_text(past.revision, past.time_ns)}, to {file}",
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
    past = await session.client.state_at(**at_arguments(at))
    store_digest = Digest()
    async for kv in past:
        store_digest.add(row_of(kv))
    with tempfile.TemporaryDirectory() as folder, new_replica(Path(folder) / "keys.sqlite") as replica:
        await replica.rebuild(session.client, past.revision)
        if str(replica.digest()) != str(store_digest):
            key = await _first_difference(await session.client.state_at(revision=past.revision), replica)
            raise Failure(f"replaying the changes does not reproduce revision {past.revision}: {quote(key)} differs")
    document = {
        "revision": past.revision,
        "changes": replica.changes,
        "keys": store_digest.count,
        "sha256": str(store_digest),
    }
    point_text = revision_text(past.revision, past.time_ns)
    lines = [f"{replica.changes} changes make the same {store_digest.count} keys as the store has, at {point_text}"]
    if cluster:
        member_count = await _compare_members(session, past.revision)
        document["members"] = member_count
        lines.append(f"all {member_count} members have the same changes")
    session.show(document, *lines, f"sha256 {store_digest}")


async def _first_difference(past: "PastKeys", replica: Replica) -> bytes:
    """Return the first key in which the store and the replica differ. Both list their keys in order."""
    rows = replica.rows()
    async for kv in past:
        row = next(rows, None)
        if row != row_of(kv):
            # If the two keys differ, the smaller one is missing from the other side.
            return min(kv.key, row.key) if row else kv.key
    return next(rows).key  # the replica has more keys than the store


async def _compare_members(session: Session, last: int) -> int:
    """Compare the digests of the members' changes up to revision `last`, and return the number of members.

    Each step covers a range of revisions. A restore may have left a gap of any number of revisions without changes, so
    the step doubles within a gap. Raises Failure if a member does not respond or its changes differ.
    """
    urls = await targets(session, cluster=True)
    retention = await session.client.history_retention()
    first = retention.first_revision
    step = _STEP_REVISIONS
    while first <= last:
        step_end = min(first + step - 1, last)
        if step > _STEP_REVISIONS:  # a long step must not reach far into the changes that follow a gap
            with warnings.catch_warnings(action="ignore", category=UserWarning):  # `first` may be a skipped revision
                retained_from = max(first, retention.whole_revision)  # earlier changes of some keys are pruned
                async for next_change in session.client.history(from_revision=retained_from, limit=1):
                    step_end = min(step_end, next_change.revision + _STEP_REVISIONS)
        digests = await _digests(session, urls, first, step_end)
        if _differ(digests):
            step_end = await _bisect(session, urls, first, step_end, digests)

        is_gap = set(digests) == {_EMPTY_DIGEST}
        step = 2 * step if is_gap else _STEP_REVISIONS
        first = step_end + 1
    return len(urls)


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
