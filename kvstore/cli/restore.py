"""The command `kvstore restore`, which is also `kvctl snapshot restore`.

The source is a snapshot in etcd's format, a kvstore backup, a data directory or a shipped log. A shipped log has a
timeline for each cluster that wrote to it: base backups, and the log entries that follow them.
"""

import os
import tempfile
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from kvstore.backup.complete import bucket
from kvstore.backup.complete.catalog import read_catalog
from kvstore.backup.complete.codec import BackupError, read_keys
from kvstore.cli.progress import Progress
from kvstore.cli.restore_source import SourceKind, check_unpacked, source_kind
from kvstore.common.redaction import redact_urls
from kvstore.common.times import last_nanosecond, parse_point
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import SettingsError

if TYPE_CHECKING:
    from kvstore.server.data.restore import Restored
    from kvstore.server.recovery.point_in_time import Target

_FAILED = 1
_USAGE_ERROR = 2


def restore(
    path: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="SOURCE",
            help="A backup or an etcd snapshot, the --backup-dir or --backup-url that has a shipped log, or the data "
            "directory of a stopped member. A path or an s3:// URL.",
        ),
    ],
    name: Annotated[str, typer.Option(help="Name of this member.")] = "default",
    data_dir: Annotated[
        Path | None,
        typer.Option(help="The data directory to create. It must be absent or empty. Default: NAME.kvstore"),
    ] = None,
    initial_cluster: Annotated[
        str | None, typer.Option(help="All members of the new cluster: name=url,name=url. Default: this member alone")
    ] = None,
    initial_cluster_token: Annotated[
        str, typer.Option(help="A token for the new cluster, different from that of any earlier cluster.")
    ] = SETTINGS["initial-cluster-token"].default,
    initial_advertise_peer_urls: Annotated[
        str, typer.Option(help="This member's peer URLs, as listed in --initial-cluster.")
    ] = SETTINGS["initial-advertise-peer-urls"].default,
    skip_hash_check: Annotated[
        bool, typer.Option("--skip-hash-check", help="Required for a copy of etcd's member/snap/db, which has no hash.")
    ] = False,
    bump_revision: Annotated[
        int,
        typer.Option(min=0, metavar="N", help="Start N revisions above the restored revision, typically 1000000000."),
    ] = 0,
    mark_compacted: Annotated[
        bool,
        typer.Option("--mark-compacted", help="Mark all older revisions as compacted. Required with --bump-revision."),
    ] = False,
    at: Annotated[
        str | None,
        typer.Option(
            metavar="POINT", help="Restore a shipped log to a time or a revision that it reaches. Default: latest"
        ),
    ] = None,
    timeline: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="The timeline to restore, by its name or the end of its name. Required if any choice would leave "
            "writes behind on another one.",
        ),
    ] = "",
    before_index: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Leave out log entry N and all later ones."),
    ] = None,
    key_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", envvar="KVSTORE_BACKUP_KEY_FILE", help="The keys of an encrypted source."),
    ] = None,
) -> None:
    """Create a member's data directory for a new cluster from a backup, a shipped log or another data directory.

    Run this for every member, with the same source, --initial-cluster and --initial-cluster-token, and with the
    member's own --name and --initial-advertise-peer-urls. Then start each member with the same options. The source is
    never changed.

    Pass --bump-revision and --mark-compacted unless all clients are restarted. Clients that remember a revision then
    read everything again, and fencing tokens keep growing.

    [bold]kvstore restore --from backup.db --data-dir data/a[/bold]

    [bold]kvstore restore --from s3://backups/prod --at "2026-12-24 18:00" --data-dir data/a[/bold]

    [bold]kvstore restore --from backup.db --name a --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380
    --initial-advertise-peer-urls http://10.0.0.1:2380 --bump-revision 1000000000 --mark-compacted[/bold]
    """
    from kvstore.backup.complete.identity import note_source
    from kvstore.member import logs
    from kvstore.server.audit.record import record_offline
    from kvstore.server.data.restore import RestoreError

    if (bump_revision > 0) != mark_compacted:
        _fail("--bump-revision and --mark-compacted must be given together", _USAGE_ERROR)
    flags = {
        "name": name,
        "data-dir": str(data_dir or ""),
        "initial-cluster": initial_cluster or "",
        "initial-cluster-token": initial_cluster_token,
        "initial-advertise-peer-urls": initial_advertise_peer_urls,
    }
    try:
        config = resolve({flag: text for flag, text in flags.items() if text}, environment={})
    except SettingsError as error:
        _fail(str(error), _USAGE_ERROR)
    target = _parse_target(at, before_index)
    os.umask(0o077)  # only the owner may access the new files
    # Replaying log entries may emit log messages, which structlog would print to stdout by default.
    logs.leave_to_program()
    try:
        kind = source_kind(path)
        _check_target(path, kind, target, timeline)
        if kind == "snapshot":
            restored = _from_snapshot(config, path, skip_hash_check, bump_revision)
            notes: list[str] = []
        else:
            restored, notes = _from_store(config, path, kind, target, timeline, key_file, bump_revision)
        if folder := bucket.Bucket(path).folder:
            # The source is on a local disk. Record in the new data directory that this backup folder is already in use.
            note_source(folder.absolute(), config.data_dir)
        record_offline(config.data_dir, "Restore", {"from": redact_urls(path), "revision": restored.loaded.revision})
    except OSError as error:
        _fail(f"{path}: {error.strerror or error}", _FAILED)
    except (BackupError, RestoreError) as error:
        _fail(str(error), _FAILED)

    _report(config, restored, notes)
    _report_caveats(restored, kind, skip_hash_check, bump_revision)


def _report_caveats(restored: "Restored", kind: SourceKind, skip_hash_check: bool, bump_revision: int) -> None:
    """Print what the source lacked, and what the operator must do before clients connect."""
    from kvstore.server.data.restore import REPEATS, TOKENS_REPEAT

    if kind == "snapshot":
        typer.echo("kvstore: a snapshot's changes have no time, so their age counts from the next change", err=True)
    if restored.loaded.lacks_policy:
        effect = "so deleted and overwritten values outlast a compaction; set one with `kvctl history retention`"
        typer.echo(f"kvstore: the snapshot has no retention policy, {effect}", err=True)
    if kind == "snapshot" and skip_hash_check:
        typer.echo("kvstore: warning: a copy of member/snap/db lacks the writes that only etcd's log has", err=True)
    if restored.repeats_tokens:
        typer.echo(f"kvstore: warning: {TOKENS_REPEAT}", err=True)
    if not bump_revision:
        advice = "restart all clients, or restore with --bump-revision 1000000000 --mark-compacted"
        typer.echo(f"kvstore: warning: {REPEATS.format(revision=restored.loaded.revision)}; {advice}", err=True)


def _parse_target(at: str | None, before_index: int | None) -> "Target":
    """Return where the restore stops. An empty `Target` restores all that the source has."""
    from kvstore.server.recovery.point_in_time import Target

    if before_index is not None:
        if at is not None:
            _fail("give either --at or --before-index", _USAGE_ERROR)
        return Target(before_index=before_index)
    if at is None or at.strip().lower() == "latest":
        return Target()

    try:
        revision_or_time = parse_point(at, datetime.now().astimezone())
    except ValueError as error:
        _fail(f"--at: {error}", _USAGE_ERROR)
    if isinstance(revision_or_time, int):
        return Target(revision=revision_or_time)
    return Target(time=last_nanosecond(revision_or_time))


def _check_target(path: str, kind: SourceKind, target: "Target", timeline: str) -> None:
    """Exit with a usage error if an option does not apply to this kind of source."""
    if kind == "shipped log":
        return
    if timeline:
        _fail(f"--timeline needs a shipped log, but {path} is a {kind}", _USAGE_ERROR)
    if target.time is not None or target.revision is not None:
        _fail(f"--at needs a shipped log, but {path} is a {kind}", _USAGE_ERROR)
    if kind in ("backup", "snapshot") and target.has_index:
        _fail(f"--before-index needs a shipped log or a data directory, but {path} is a {kind}", _USAGE_ERROR)


def _from_snapshot(config: ServerConfig, path: str, skip_hash_check: bool, bump: int) -> "Restored":
    if "://" not in path:
        return _from_snapshot_file(config, Path(path), path, skip_hash_check, bump)
    with tempfile.TemporaryDirectory(prefix="kvstore-") as folder:
        file = Path(folder) / "snapshot.db"
        bucket.download(path, file)
        return _from_snapshot_file(config, file, path, skip_hash_check, bump)


def _from_snapshot_file(
    config: ServerConfig, file: Path, shown_name: str, skip_hash_check: bool, bump: int
) -> "Restored":
    from kvstore.server.data import restore as restoring

    check_unpacked(file, shown_name)
    total_bytes = restoring.work_bytes(file, skip_hash_check=skip_hash_check)
    with Progress("restore", total_bytes, in_bytes=True) as progress:
        return restoring.restore(config, file, skip_hash_check=skip_hash_check, bump=bump, on_progress=progress.advance)


def _from_store(
    config: ServerConfig, path: str, kind: SourceKind, target: "Target", timeline: str, key_file: Path | None, bump: int
) -> "tuple[Restored, list[str]]":
    """Restore from a data directory, a backup or a shipped log. Return the result, and notes for the operator."""
    from kvstore.server.recovery.new_cluster import Meter, backup_source, restore_from
    from kvstore.server.recovery.point_in_time import log_source
    from kvstore.server.recovery.rescue import directory_source

    folder = bucket.Bucket(path).folder or Path()  # used only for a data directory, which is always local
    if kind == "data directory" and config.data_dir.resolve().is_relative_to(folder.resolve()):
        _fail(f"{path} is never changed; give a --data-dir outside of it", _USAGE_ERROR)
    with Progress("restore", total=None, in_bytes=True) as progress:
        meter = Meter(progress.begin, progress.advance)
        if kind == "data directory":
            return restore_from(config, directory_source(folder, meter, target.before_index), bump)
        encryption_keys = read_keys(key_file)
        if kind == "backup":
            return restore_from(config, backup_source(path, encryption_keys, meter), bump)
        catalog = read_catalog(path)
        chosen = catalog.choose(timeline, target.time)
        source = log_source(catalog, chosen, target, encryption_keys, meter)
        restored, notes = restore_from(config, source, bump, catalog.ends())

    other_timelines = [other for other in catalog.timelines if other is not chosen]
    other_revision = max((base.revision for other in other_timelines for base in other.bases), default=0)
    if warning := _small_bump_warning(bump, restored.loaded.revision, other_revision):
        notes.insert(0, warning)
    return restored, notes


def _small_bump_warning(bump: int, bumped_revision: int, other_revision: int) -> str | None:
    """Return a warning if the new cluster may reuse revisions that clients have seen on another timeline.

    For example, an earlier restore with the same --bump-revision has started a cluster at about the same revision.
    `other_revision` is the highest revision in the base backups of the other timelines. Their clusters kept writing
    after those backups, so the new cluster must be ahead by a margin.
    """
    from kvstore.server.recovery.point_in_time import WARNING

    margin = bump // 2
    if bump == 0 or bumped_revision >= other_revision + margin:
        return None
    advice = f"give --bump-revision {other_revision + bump}"
    return f"{WARNING}another timeline has passed revision {other_revision}; {advice}"


def _report(config: ServerConfig, restored: "Restored", notes: list[str]) -> None:
    from kvstore.server.recovery.point_in_time import WARNING

    loaded = restored.loaded
    keys = f"more than {loaded.keys}" if loaded.has_more_keys else loaded.keys
    typer.echo(
        f"restored {keys} keys and {loaded.leases} leases at revision {loaded.revision} "
        f"(compacted: {loaded.compact_revision}) to {config.data_dir}"
    )
    typer.echo(f"member {restored.member_id:x} of cluster {restored.cluster_id:x}: start it with the same options")
    for note in (*notes, *restored.notes):
        typer.echo(note, err=note.startswith(WARNING))


def _fail(text: str, code: int) -> NoReturn:
    typer.echo(f"kvstore: {text}", err=True)
    raise typer.Exit(code)
