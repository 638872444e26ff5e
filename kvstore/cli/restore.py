"""The command `kvstore restore`, which is also `kvctl snapshot restore`."""

import os
import tempfile
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from kvstore.backup import bucket
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import SettingsError

_FAILED = 1
_USAGE_ERROR = 2


def restore(
    path: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="FILE",
            help="Path or s3:// URL of a snapshot written by `kvctl snapshot save` or `etcdctl snapshot save`.",
        ),
    ],
    name: Annotated[str, typer.Option(help="Name of this member.")] = "default",
    data_dir: Annotated[
        Path | None, typer.Option(help="The data directory to create. It must not exist yet. Default: NAME.kvstore")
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
        typer.Option(min=0, metavar="N", help="Start N revisions above the snapshot's revision, typically 1000000000."),
    ] = 0,
    mark_compacted: Annotated[
        bool,
        typer.Option("--mark-compacted", help="Mark all older revisions as compacted. Required with --bump-revision."),
    ] = False,
) -> None:
    """Create a member's data directory for a new cluster from an etcd or kvstore snapshot file.

    Run this for every member, with the same file, --initial-cluster and --initial-cluster-token, and with the member's
    own --name and --initial-advertise-peer-urls. Then start each member with the same options.

    The new cluster has the snapshot's keys, revisions, leases and users. If clients may remember newer revisions of the
    old cluster, as Kubernetes does, pass --bump-revision and --mark-compacted to make them read everything again.

    [bold]kvstore restore --from backup.db --data-dir data/a[/bold]

    [bold]kvstore restore --from backup.db --name a --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380
    --initial-advertise-peer-urls http://10.0.0.1:2380 --bump-revision 1000000000 --mark-compacted[/bold]
    """
    if bool(bump_revision) != mark_compacted:
        _fail("--bump-revision and --mark-compacted must be given together", _USAGE_ERROR)
    given = {
        "name": name,
        "data-dir": str(data_dir or ""),
        "initial-cluster": initial_cluster or "",
        "initial-cluster-token": initial_cluster_token,
        "initial-advertise-peer-urls": initial_advertise_peer_urls,
    }
    try:
        config = resolve({flag: text for flag, text in given.items() if text}, {})
    except SettingsError as error:
        _fail(str(error), _USAGE_ERROR)
    if "://" not in path:
        _run(config, Path(path), skip_hash_check, bump_revision)
        return
    with tempfile.TemporaryDirectory(prefix="kvstore-") as folder:
        file = Path(folder) / "snapshot.db"
        try:
            bucket.download(path, file)
        except bucket.BucketError as error:
            _fail(str(error), _FAILED)
        _run(config, file, skip_hash_check, bump_revision)


def _run(config: ServerConfig, path: Path, skip_hash_check: bool, bump: int) -> None:
    from kvstore.cli.progress import Progress
    from kvstore.server.data import restore as work

    os.umask(0o077)
    try:
        total = work.work_bytes(path, skip_hash_check=skip_hash_check)
        with Progress("restore", total, in_bytes=True) as progress:
            made = work.restore(config, path, skip_hash_check=skip_hash_check, bump=bump, told=progress.advance)
    except OSError as error:
        _fail(f"{path}: {error.strerror or error}", _FAILED)
    except work.RestoreError as error:
        _fail(str(error), _FAILED)
    loaded = made.loaded
    typer.echo(
        f"restored {loaded.keys} keys and {loaded.leases} leases at revision {loaded.revision} "
        f"(compacted: {loaded.compact_revision}) to {config.data_dir}"
    )
    typer.echo(f"member {made.member_id:x} of cluster {made.cluster_id:x}: start it with the same options")


def _fail(text: str, code: int) -> NoReturn:
    typer.echo(f"kvstore: {text}", err=True)
    raise typer.Exit(code)
