"""The command `kvstore restore`, which is also `kvctl snapshot restore`.

The source is a snapshot in etcd's format, a kvstore backup, a data directory or a shipped log. A shipped log has a
timeline for each cluster that wrote to it: base backups, and the log entries that follow them.

The server's modules are imported inside functions, so that the other commands start without them.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from kvstore.cli.process import load_structlog
from kvstore.cli.restore_source import SourceKind, source_kind
from kvstore.common.redaction import redact_urls
from kvstore.common.times import last_nanosecond, parse_point
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.codec import BackupError
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import SettingsError

if TYPE_CHECKING:
    from kvstore.operations.recovery.point_in_time import Target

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
        typer.Option(min=0, metavar="N", help="Start at least N revisions above the restored revision."),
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

    The new cluster jumps to a revision that grows with the time, so fencing tokens keep growing, and clients that
    remember a revision read everything again. A snapshot in etcd's format jumps only with --bump-revision 1000000000
    --mark-compacted. Other sources need these options only if a clock is or was wrong.

    [bold]kvstore restore --from backup.db --data-dir data/a[/bold]

    [bold]kvstore restore --from s3://backups/prod --at "2026-12-24 18:00" --data-dir data/a[/bold]

    [bold]kvstore restore --from backup.db --name a --initial-cluster a=https://10.0.0.1:2380,b=https://10.0.0.2:2380
    --initial-advertise-peer-urls https://10.0.0.1:2380[/bold]
    """
    load_structlog()
    from kvstore.cli.restore_report import print_caveats, print_summary
    from kvstore.cli.restorer import Restorer

    if (bump_revision > 0) != mark_compacted:
        _fail("--bump-revision and --mark-compacted must be given together", _USAGE_ERROR)
    config = _member_config(name, data_dir, initial_cluster, initial_cluster_token, initial_advertise_peer_urls)
    target = _parse_target(at, before_index)
    restorer = Restorer(
        config,
        path,
        target=target,
        timeline=timeline,
        key_file=key_file,
        skip_hash_check=skip_hash_check,
        bump_revision=bump_revision,
    )

    os.umask(0o077)  # only the owner may access the new files
    _keep_log_off_stdout()

    with _exit_on_failure(path):
        kind = source_kind(path)
        _check_target(path, kind, target, timeline)
        if kind == "data directory":
            _check_outside_source(config.data_dir, path)

        restored, notes = restorer.restore(kind)
        _record_restore(config.data_dir, path, restored.loaded.revision)

    print_summary(restored, notes, config.data_dir)
    print_caveats(restored, kind, skip_hash_check=skip_hash_check, bump_revision=bump_revision)


def _member_config(name: str, data_dir: Path | None, cluster: str | None, token: str, peer_urls: str) -> ServerConfig:
    """Return the configuration of a member that is started with these flags. An empty flag gets its default."""
    flags = {
        "name": name,
        "data-dir": str(data_dir or ""),
        "initial-cluster": cluster or "",
        "initial-cluster-token": token,
        "initial-advertise-peer-urls": peer_urls,
    }
    try:
        return resolve({flag: text for flag, text in flags.items() if text}, environment={})
    except SettingsError as error:
        _fail(str(error), _USAGE_ERROR)


def _parse_target(at: str | None, before_index: int | None) -> Target:
    """Return where the restore stops. An empty `Target` restores all that the source has."""
    from kvstore.operations.recovery.point_in_time import Target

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


def _check_target(path: str, kind: SourceKind, target: Target, timeline: str) -> None:
    """Exit with a usage error if an option does not apply to this kind of source."""
    if kind == "shipped log":
        return
    if timeline:
        _fail(f"--timeline needs a shipped log, but {path} is a {kind}", _USAGE_ERROR)
    if target.time is not None or target.revision is not None:
        _fail(f"--at needs a shipped log, but {path} is a {kind}", _USAGE_ERROR)
    if kind in ("backup", "snapshot") and target.has_index:
        _fail(f"--before-index needs a shipped log or a data directory, but {path} is a {kind}", _USAGE_ERROR)


def _check_outside_source(data_dir: Path, path: str) -> None:
    """Exit with a usage error if the new data directory would be inside the source."""
    folder = Bucket(path).folder
    if folder is not None and data_dir.resolve().is_relative_to(folder.resolve()):
        _fail(f"{path} is never changed; give a --data-dir outside of it", _USAGE_ERROR)


def _record_restore(data_dir: Path, path: str, revision: int) -> None:
    """Record in the new data directory, and in its audit log, where the data came from."""
    from kvstore.audit_log.record import record_offline
    from kvstore.operations.backup.complete.identity import note_source

    folder = Bucket(path).folder  # None for an object store
    if folder is not None:
        # If the member later finds this backup folder empty, it must suspect an unmounted share, not start afresh.
        note_source(folder.absolute(), data_dir)
    record_offline(data_dir, "Restore", {"from": redact_urls(path), "revision": revision})


def _keep_log_off_stdout() -> None:
    """Route what the replayed entries log through `logging`. By default, structlog would print it to stdout."""
    from kvstore.member import logs

    logs.leave_to_program()


@contextmanager
def _exit_on_failure(path: str) -> Iterator[None]:
    from kvstore.operations.recovery.restore import RestoreError

    try:
        yield
    except OSError as error:
        _fail(f"{path}: {error.strerror or error}", _FAILED)
    except (BackupError, RestoreError) as error:
        _fail(str(error), _FAILED)


def _fail(text: str, code: int) -> NoReturn:
    typer.echo(f"kvstore: {text}", err=True)
    raise typer.Exit(code)
