"""The subcommands of `kvstore`, and their help texts.

Heavy modules are imported inside the commands, so that --help and completion are fast.
"""

from inspect import Signature
from pathlib import Path
from typing import Annotated

import typer

from kvstore.cli import key
from kvstore.cli.help import Command, Group
from kvstore.cli.options import VERSION_OPTION, option
from kvstore.cli.replay import replay
from kvstore.cli.restore import restore
from kvstore.cli.worker import worker
from kvstore.common.paths import is_dir
from kvstore.settings.flags import SETTINGS

app = typer.Typer(
    cls=Group,
    name="kvstore",
    help="A Raft-replicated key-value store on gRPC and RocksDB that speaks etcd's v3 API. "
    "Use it through gRPC calls, kvctl, and Jepsen-style partition tests in Docker.",
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
    epilog="Example: kvstore local --size 3",
)


def root(**_: bool) -> None:
    """Accept the --version option."""


root.__signature__ = Signature([VERSION_OPTION])  # type: ignore[attr-defined]
app.callback(help=app.info.help)(root)


def serve(**flags: str | None) -> None:
    """Run one cluster member. Without flags, it forms a single-member cluster on etcd's default ports.

    [bold]kvstore serve[/bold]

    [bold]kvstore serve --name a --cluster-key cluster.key --advertise-client-urls https://10.0.0.1:2379
    --join 10.0.0.1:2380,10.0.0.2:2380,10.0.0.3:2380 --bootstrap-expect 3[/bold]
    """
    from kvstore.cli.serve import serve as run

    settings = {name.replace("_", "-"): text for name, text in flags.items() if text is not None}
    raise typer.Exit(run(settings))


# typer reads a command's options from its signature, so give `serve` one parameter for each setting of a member.
serve.__signature__ = Signature([option(setting) for setting in SETTINGS.values()])  # type: ignore[attr-defined]
app.command(
    cls=Command,
    epilog="Each flag can also be set as an environment variable (KVSTORE_DATA_DIR or ETCD_DATA_DIR for "
    "--data-dir) or as a key in the YAML file. etcd's other flags are accepted if their value matches "
    "what kvstore does anyway, or if they only tune etcd's internals.",
)(serve)


app.command(cls=Command)(restore)
app.command(cls=Command)(worker)
app.command(cls=Command)(replay)
app.add_typer(key.app, name="key")


@app.command(cls=Command)
def local(
    size: Annotated[int, typer.Option(min=1, max=9, help="Number of members to run.")] = 3,
    data_dir: Annotated[
        Path | None, typer.Option(help="Directory that keeps the data between runs. Default: a temporary directory.")
    ] = None,
    base_port: Annotated[
        int,
        typer.Option(
            min=1,
            max=65_000,
            help="The first member's client port. The next port is its peer port, and so on for each member.",
        ),
    ] = 2379,
    tour: Annotated[bool, typer.Option("--tour", help="Run a short guided tour first.")] = False,
) -> None:
    """Run a cluster on this machine, one process per member, until Ctrl-C.

    [bold]kvstore local[/bold]                              members on 2379, 2381 and 2383

    [bold]kvstore local --size 5 --data-dir ./data[/bold]   keep the data between runs

    [bold]kvstore local --tour[/bold]                       watch the cluster survive a leader crash
    """
    from kvstore.cli.local import run_local
    from kvstore.cli.local_cluster import LocalError
    from kvstore.cli.tour import play

    try:
        raise typer.Exit(run_local(size, data_dir, base_port, play if tour else None))
    except LocalError as error:
        typer.echo(f"kvstore: {error}", err=True)
        raise typer.Exit(1) from None


@app.command(cls=Command)
def proto() -> None:
    """Print the folder of the .proto files, from which protoc generates a gRPC client in any language.

    [bold]kvstore proto[/bold]
    """
    package = Path(__file__).resolve().parents[1]
    packaged = package / "proto"  # setup.py copies the checkout's folder to there
    typer.echo(packaged if is_dir(packaged) else package.parent / "proto")


@app.command(cls=Command)
def version() -> None:
    """Print the version of kvstore, and the version of etcd that it reports to clients.

    [bold]kvstore version[/bold]
    """
    from kvstore.version import ETCD_VERSION, VERSION

    typer.echo(f"kvstore {VERSION}")
    typer.echo(f"etcd API {ETCD_VERSION}")
