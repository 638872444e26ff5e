"""What `kvstore restore` prints when it has succeeded. The summary goes to stdout, and warnings go to stderr.

The summary looks like this:

    restored 120 keys and 2 leases at revision 431 (compacted: 0) to data/a
    member 8e9e05c52164694d of cluster cdf818194e3a8c32: start it with the same options
"""

from pathlib import Path

import typer

from kvstore.cli.restore_source import SourceKind
from kvstore.operations.recovery.point_in_time import WARNING
from kvstore.operations.recovery.restore import REPEATS as REVISIONS_REPEAT
from kvstore.operations.recovery.restore import TOKENS_REPEAT, Restored


def print_summary(restored: Restored, source_notes: list[str], data_dir: Path) -> None:
    loaded = restored.loaded
    keys = f"more than {loaded.keys}" if loaded.has_more_keys else loaded.keys
    typer.echo(
        f"restored {keys} keys and {loaded.leases} leases at revision {loaded.revision} "
        f"(compacted: {loaded.compact_revision}) to {data_dir}"
    )
    typer.echo(f"member {restored.member_id:x} of cluster {restored.cluster_id:x}: start it with the same options")
    for note in (*source_notes, *restored.notes):
        typer.echo(note, err=note.startswith(WARNING))


def print_caveats(restored: Restored, kind: SourceKind, *, skip_hash_check: bool, bump_revision: int) -> None:
    """Print what the source lacked, and what the operator must do before clients connect."""
    if kind == "snapshot":
        _print_caveat("a snapshot's changes have no time, so their age counts from the next change")
        _print_caveat("a snapshot lacks the number of voters; if you had set it, run `kvctl member voters` again")
    if restored.loaded.lacks_policy:
        effect = "so deleted and overwritten values outlast a compaction; set one with `kvctl history retention`"
        _print_caveat(f"the snapshot has no retention policy, {effect}")
    if kind == "snapshot" and skip_hash_check:
        _print_caveat("warning: a copy of member/snap/db lacks the writes that only etcd's log has")

    if restored.repeats_tokens:
        _print_caveat(f"warning: {TOKENS_REPEAT}")
    if kind != "snapshot":
        _print_caveat("the revision jumps ahead before the cluster serves, so that no fencing token repeats")
    elif not bump_revision:
        advice = "restart all clients, or restore with --bump-revision 1000000000 --mark-compacted"
        _print_caveat(f"warning: {REVISIONS_REPEAT.format(revision=restored.loaded.revision)}; {advice}")


def _print_caveat(text: str) -> None:
    typer.echo(f"kvstore: {text}", err=True)
