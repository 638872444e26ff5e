"""`kvctl history replay` and `verify`: rebuild the store from its changes, and compare the result with the members."""

import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.kvctl.changes import at_arguments, point_option, revision_text
from kvstore.kvctl.commands.history.comparison import MemberComparison
from kvstore.kvctl.commands.history.replica import Digest, Replica, new_replica, row_of
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.endpoints import Cluster, query_each, raise_failures, targets
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import quote, say

if TYPE_CHECKING:
    from kvstore.client import PastKeys


async def history_replay(
    context: SimpleOrJson,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="The SQLite file to create.", show_default=False)],
    at: Annotated[str, point_option("--at", "Stop at this point (default: now)")] = "",
) -> None:
    """Rebuild all keys from their changes alone, into the table `keys` of a new SQLite file.

    The table `ttls` has their TTLs in seconds, or NULL for an unknown TTL. Nothing is written to the cluster.

    Examples:

    kvctl history replay friday.sqlite --at "friday 18:00"

    sqlite3 friday.sqlite "SELECT count(*) FROM keys WHERE CAST(key AS TEXT) LIKE 'config/%'"
    """
    # This read only serves to resolve --at to a revision.
    state = await context.client.state_at(**at_arguments(at), keys_only=True, limit=1, partial=True)
    with new_replica(file) as replica:
        await replica.rebuild(context.client, state.revision)
        await replica.add_ttls(context.client, state.revision)
        if replica.has_erased:
            say("Some past values were erased, and are empty in the file if their keys had them at that point")
        digest = replica.digest()
    context.show(
        {"revision": state.revision, "changes": replica.change_count, "keys": digest.count, "sha256": str(digest)},
        f"wrote {digest.count} keys of {revision_text(state.revision, state.time_ns)}, to {file}",
        f"sha256 {digest}",
    )


async def history_verify(
    context: SimpleOrJson,
    at: Annotated[str, point_option("--at", "Compare the keys as of this point (default: now)")] = "",
    cluster: Cluster = False,
) -> None:
    """Rebuild all keys from their changes, and verify that the result matches the store.

    On a mismatch, the command prints the first differing key and exits with code 1. TMPDIR needs space for all keys.
    With --cluster, it also checks that all members have the same changes on disk.

    Like `history replay`, it needs permission to read every key, starts from the oldest state that all keys still have,
    and prints a SHA-256 digest of all keys. If limits have pruned messages, all topics are replayed only from the
    latest revision up to which one is pruned. Only --cluster checks older changes, such as those of a kept prefix. It
    names the first revision that differs. A member that reads corrupt data exits, and its log names the file.

    Examples:

    kvctl history verify

    kvctl history verify --cluster
    """
    state = await context.client.state_at(**at_arguments(at), partial=True)
    store_digest = await _hash_keys(state)
    change_count = await _check_replay(context, state.revision, store_digest)

    document = {
        "revision": state.revision,
        "changes": change_count,
        "keys": store_digest.count,
        "sha256": str(store_digest),
    }
    point_text = revision_text(state.revision, state.time_ns)
    lines = [f"{change_count} changes make the same {store_digest.count} keys as the store has, at {point_text}"]
    if cluster:
        member_count = await _compare_members(context, state.revision)
        document["members"] = member_count
        lines.append(f"all {member_count} members have the same changes")
    context.show(document, *lines, f"sha256 {store_digest}")


async def _hash_keys(state: PastKeys) -> Digest:
    digest = Digest()
    async for kv in state:
        digest.add(row_of(kv))
    return digest


async def _check_replay(context: Context, revision: int, store_digest: Digest) -> int:
    """Replay the changes up to `revision`, and return their number. Raises Failure if the keys differ."""
    with tempfile.TemporaryDirectory() as folder, new_replica(Path(folder) / "keys.sqlite") as replica:
        await replica.rebuild(context.client, revision)
        if str(replica.digest()) != str(store_digest):
            state = await context.client.state_at(revision=revision, partial=True)
            key = await _first_differing_key(state, replica)
            raise Failure(f"replaying the changes does not reproduce revision {revision}: {quote(key)} differs")
    return replica.change_count


async def _first_differing_key(state: PastKeys, replica: Replica) -> bytes:
    """Return the first key in which the store and the replica differ. Both list their keys in order."""
    rows = replica.rows()
    async for kv in state:
        row = next(rows, None)
        if row != row_of(kv):
            # If the two keys differ, the smaller one is missing from the other side.
            return min(kv.key, row.key) if row else kv.key
    return next(rows).key  # the replica has more keys than the store


async def _compare_members(context: Context, last_revision: int) -> int:
    """Return the number of members. Raises Failure unless all have the same changes up to `last_revision`."""
    urls = await targets(context, cluster=True)
    comparison = MemberComparison(context.client, urls, fetch_digests=partial(_digests, context, urls))
    await comparison.check_up_to(last_revision)
    return len(urls)


async def _digests(context: Context, urls: tuple[str, ...], first: int, last: int) -> list[bytes]:
    """Fetch each member's digest of the changes from revision `first` to `last`. Raises Failure."""
    responses = await query_each(context, urls, lambda client, url: client.history_digest(url, first, last))
    await raise_failures(context, "history", responses)
    return [response for _, response in responses if isinstance(response, bytes)]
