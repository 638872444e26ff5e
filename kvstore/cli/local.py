"""`kvstore local`: a cluster of separate processes on this machine.

Each member is a `kvstore serve` process on two ports of 127.0.0.1. This process starts the members, shows their state
and stops them. It does not restart a member that exits, but prints the end of its log.

On a terminal the state is a live table. Otherwise a line is printed for each change.
"""

import asyncio
import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeAlias

from rich.console import Console
from rich.filesize import decimal
from rich.live import Live
from rich.table import Table

from kvstore.cli.local_cluster import POLL_SECONDS, LocalCluster, LocalError, LocalMember, check_ports, exit_message
from kvstore.common.paths import exists, glob
from kvstore.store.data.layout import MEMBER_FILE

LAYOUT_FILE: Final = "local.json"  # records the cluster's size and base port in its data directory


def _table(cluster: LocalCluster) -> Table:
    table = Table(title=f"cluster of {len(cluster.members)} on this machine; Ctrl-C stops it")
    for column in ("member", "pid", "state", "term", "revision", "applied", "size", "clients"):
        table.add_column(column)
    for member in cluster.members:
        table.add_row(*_row(member))
    return table


def _row(member: LocalMember) -> list[str]:
    status = member.status
    numbers = ["-"] * 4  # term, revision, applied index and size
    if status is not None:
        size = decimal(status.dbSize)
        numbers = [str(status.raftTerm), str(status.header.revision), str(status.raftAppliedIndex), size]

    pid = "-"
    if member.process is not None and member.exit_code is None:
        pid = str(member.process.pid)
    return [member.name, pid, member.state(), *numbers, member.client_url]


def kvctl_command() -> str:
    """Return the shortest command that runs kvctl from the current directory."""
    script = Path(sys.executable).parent / "kvctl"
    if shutil.which("kvctl") == str(script):
        return "kvctl"
    if not exists(script):
        return f"{sys.executable} -m kvstore.kvctl.main"
    relative = os.path.relpath(script)
    return str(script) if relative.startswith("..") else relative


Tour: TypeAlias = Callable[[LocalCluster, Console], Awaitable[None]]


def run_local(size: int, data_dir: Path | None, base_port: int, tour: Tour | None) -> int:
    """Run a cluster until Ctrl-C or SIGTERM, and return the exit code. Raises LocalError.

    `tour` runs once all members are up. Without a terminal, the cluster is stopped after the tour.
    """
    temporary = data_dir is None
    path = Path(tempfile.mkdtemp(prefix="kvstore-local-")) if data_dir is None else data_dir
    try:
        _record_or_check_layout(path, size, base_port)
        check_ports(size, base_port)
        return asyncio.run(_run(LocalCluster(size, path, base_port), tour))
    finally:
        if temporary:
            shutil.rmtree(path, ignore_errors=True)


def _record_or_check_layout(path: Path, size: int, base_port: int) -> None:
    """Record the cluster's size and ports in a new directory, or check that a reused directory has the same ones.

    The size and the ports must not change, because member IDs derive from the ports.
    """
    layout = {"size": size, "base_port": base_port}
    file = path / LAYOUT_FILE
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not exists(file):
            # Beside a restored member, the new ones would form an empty cluster without its users.
            if found := [folder for folder in [path, *glob(path, "m[0-9]*")] if exists(folder / MEMBER_FILE)]:
                raise LocalError(
                    f"{found[0]} holds a member of another cluster; start it with `kvstore serve`, "
                    "or use another --data-dir"
                )
            file.write_text(json.dumps(layout))
            return
        stored = json.loads(file.read_text())
    except (OSError, ValueError) as error:
        raise LocalError(f"{path} cannot be used: {error}; use another --data-dir") from None
    if stored != layout:
        raise LocalError(
            f"{path} holds a cluster with other members: run it with --size {stored.get('size')} "
            f"--base-port {stored.get('base_port')}, or use another --data-dir"
        )


async def _run(cluster: LocalCluster, tour: Tour | None) -> int:
    console = Console(highlight=False, soft_wrap=True)
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, _hangup_handler(cluster, console, stopping))
    cluster.start()
    work = asyncio.create_task(_tour_and_monitor(cluster, tour, console))
    stop_waiter = asyncio.create_task(stopping.wait())
    try:
        await asyncio.wait([work, stop_waiter], return_when=asyncio.FIRST_COMPLETED)
        if work.done():
            return work.result()
        work.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await work
        return 0
    finally:
        with contextlib.suppress(OSError):  # the terminal may be gone
            console.print("stopping all members")
        await cluster.stop()


def _hangup_handler(cluster: LocalCluster, console: Console, stopping: asyncio.Event) -> Callable[[], None]:
    """Return a handler that passes SIGHUP on to the members.

    If the signal means that the terminal was closed, and nohup was not used, the handler stops the cluster instead.
    """
    needs_terminal = _has_terminal() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN

    def handle() -> None:
        if needs_terminal and not _has_terminal():
            console.quiet = True
            stopping.set()
        else:
            cluster.reload()
            console.print("passed SIGHUP on to the members")

    return handle


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:
        return False
    return True


async def _tour_and_monitor(cluster: LocalCluster, tour: Tour | None, console: Console) -> int:
    """Wait for the members, run the tour if there is one, and then show their states. Return the exit code."""
    await cluster.wait_all()
    if tour is not None:
        await tour(cluster, console)
        if not sys.stdin.isatty() or not console.is_terminal:
            return 0
    _print_next(cluster, console)
    return await _monitor(cluster, console)


def _print_next(cluster: LocalCluster, console: Console) -> None:
    """Print the commands that the user can try next."""
    kvctl = f"{kvctl_command()} --endpoints={cluster.endpoints}"
    size = len(cluster.members)
    serving = "1 member serves" if size == 1 else f"{size} members serve"
    console.print(f"\n{serving} clients on {cluster.endpoints}. Try these commands in another terminal:\n")
    for subcommand in (
        "put greeting hello",
        "get greeting",
        "watch --prefix greeting",
        "history greeting",
        "endpoint status -w table",
    ):
        console.print(f"  {kvctl} {subcommand}")
    console.print(f"\nAny etcd client works too:\n  etcdctl --endpoints={cluster.endpoints} get greeting\n")


async def _monitor(cluster: LocalCluster, console: Console) -> int:
    """Show the members' states until all members have exited. That is a failure, so the exit code is 1."""
    live = Live(console=console, auto_refresh=False) if console.is_terminal else None
    with live or contextlib.nullcontext():
        while True:
            await cluster.poll()
            for member in cluster.members:
                _print_state(member, console, every_state=live is None)
            if live is not None:
                live.update(_table(cluster), refresh=True)
            if all(member.exit_code is not None for member in cluster.members):
                console.print("all members have exited")
                return 1
            await asyncio.sleep(POLL_SECONDS)


def _print_state(member: LocalMember, console: Console, every_state: bool) -> None:
    """Print a member's state if it has changed. If `every_state` is false, only an exit is printed."""
    state = member.state()
    if state == member.printed_state:
        return
    member.printed_state = state
    if member.exit_code is not None:
        console.print(exit_message(member), markup=False)
    elif every_state:
        pid = member.process.pid if member.process else "-"
        console.print(f"{member.name}: {state} (pid {pid}, {member.client_url})")
