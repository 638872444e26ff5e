"""`kvstore key`: creates a cluster key, and writes the credentials of users. Neither needs a running cluster."""

import os
import stat
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from kvstore.cli.help import Command, Group
from kvstore.common.client_urls import CREDENTIAL_FILES
from kvstore.common.paths import exists

app = typer.Typer(cls=Group, help="Create a cluster key, or the credentials of a user.")


@app.command(cls=Command)
def create(file: Annotated[Path, typer.Argument(help="The file to create.")]) -> None:
    """Create a key for --cluster-key. Whoever has it can act as a member and as root.

    [bold]kvstore key create cluster.key[/bold]
    """
    from kvstore.member.cluster_key import new_cluster_key

    try:
        with open(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as opened:
            opened.write(new_cluster_key())
    except OSError as error:
        _fail(f"{file} cannot be created: {error.strerror}")


@app.command(cls=Command)
def credentials(
    key_file: Annotated[Path, typer.Argument(help="The cluster key.")],
    user: Annotated[str, typer.Argument(help="The user. Add any other than root with `kvctl user add`.")],
    folder: Annotated[Path, typer.Argument(help="The folder for ca.crt, tls.crt and tls.key, which are replaced.")],
    days: Annotated[int, typer.Option(min=1, max=36500, help="How long the certificate is valid.")] = 365,
) -> None:
    """Write a user's certificate, its key and the CA's certificate, for a URL with ?credentials=FOLDER.

    [bold]kvstore key credentials cluster.key root ~/root[/bold]
    """
    from kvstore.member.cluster_key import CLIENT, ClusterKey, KeyFileError

    until = datetime.now(UTC) + timedelta(days=days)
    try:
        key = ClusterKey(key_file)
        issued = key.issue(user, until, [CLIENT])
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for kind, content in (("cacert", key.trusted), ("key", issued.key), ("cert", issued.certificate)):
            _replace(folder / CREDENTIAL_FILES[kind], content)
    except KeyFileError as error:
        _fail(str(error))
    except ValueError:
        _fail("the name of a user with a certificate must have 1 to 64 bytes")
    except OSError as error:
        _fail(f"{folder} cannot be written: {error.strerror}")
    typer.echo(f"kvstore: {folder} has the credentials of the user {user} until {until:%Y-%m-%d}", err=True)


def _replace(path: Path, content: bytes) -> None:
    """Write a file atomically, because running clients reload it. It keeps its owner and mode; a new one is private."""
    with tempfile.TemporaryDirectory(dir=path.parent) as folder:
        new = Path(folder, path.name)
        new.write_bytes(content)
        new.chmod(0o600)
        if exists(path):
            old = path.stat()
            os.chown(new, old.st_uid, old.st_gid)
            new.chmod(stat.S_IMODE(old.st_mode))
        new.replace(path)


def _fail(message: str) -> NoReturn:
    typer.echo(f"kvstore: {message}", err=True)
    raise typer.Exit(1)
