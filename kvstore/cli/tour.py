"""The tour of `kvstore local --tour`: seven steps on a running cluster.

Each command is run as a user would run it, and its real output is shown. If a command fails, the tour fails.
"""

import asyncio
import os
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from typing import Final

from rich.console import Console

from kvstore.cli.local import kvctl_command
from kvstore.cli.local_cluster import LocalCluster, LocalError, LocalMember

STEP_SECONDS: Final = 30.0


async def play(cluster: LocalCluster, console: Console) -> None:
    """Run the tour. Raises LocalError if a step fails."""
    await Tour(cluster, console).play()


class Tour:
    def __init__(self, cluster: LocalCluster, console: Console) -> None:
        self._cluster = cluster
        self._console = console
        self._kvctl = kvctl_command()
        self._step = 0

    async def play(self) -> None:
        size = len(self._cluster.members)
        self._begin_step(f"The cluster has {size} members, each in its own process.")
        await self._run("member list -w table")
        self._begin_step("Put a key, and read it back.")
        await self._run("put greeting hello")
        await self._run("get greeting", expect="hello")
        await self._watch()
        if size >= 3:  # a smaller cluster would lose its quorum
            leader = await self._kill_leader()
            self._begin_step(f"Restart {leader.name} with its existing data. It catches up automatically.")
            leader.start(self._cluster.initial_cluster)
            await self._cluster.wait_all()
            await self._run("endpoint status -w table")
        self._begin_step("Every change is kept in the history, with its timestamp.")
        await self._run("history greeting", expect="hello")
        self._console.print("\nThat was the tour.", style="bold")

    async def _watch(self) -> None:
        self._begin_step("A watch sees a put as it happens.")
        leader = await self._cluster.wait_leader()
        assert leader.status is not None
        # Start at the next revision, so that the watch cannot miss the put.
        watch = await self._start(f"watch greeting --rev {leader.status.header.revision + 1}")
        try:
            await self._run('put greeting "hello, watcher"')
            output = await self._read_until(watch, "hello, watcher")
            self._console.print("the watch printed:", style="dim")
            self._console.print(output.rstrip(), markup=False)
        finally:
            await _kill(watch)

    async def _kill_leader(self) -> LocalMember:
        leader = await self._cluster.wait_leader()
        assert leader.process is not None
        self._begin_step(f"{leader.name} is the leader. Kill it without warning.")
        self._console.print(f"$ kill -9 {leader.process.pid}", style="bold cyan", markup=False)
        os.kill(leader.process.pid, signal.SIGKILL)
        leader.process.wait()
        successor = await self._cluster.wait_leader(other_than=leader)
        self._begin_step(f"{successor.name} is the new leader. No acknowledged write is lost, and writes continue.")
        await self._run("get greeting", expect="hello, watcher")
        await self._run("put greeting survived")
        await self._run("get greeting", expect="survived")
        return leader

    # How a command is run and shown

    def _begin_step(self, text: str) -> None:
        self._step += 1
        self._console.print(f"\n{self._step}. {text}", style="bold")

    async def _start(self, subcommand: str) -> asyncio.subprocess.Process:
        line = f"{self._kvctl} --endpoints={self._cluster.endpoints} {subcommand}"
        self._console.print(f"$ {line}", style="bold cyan", markup=False)
        # `_kvctl` is the path of the script or, if that is not installed, a `python -m` command line.
        executable = [sys.executable, "-m", "kvstore.kvctl.main"] if " -m " in self._kvctl else [self._kvctl]
        return await asyncio.create_subprocess_exec(
            *executable,
            f"--endpoints={self._cluster.endpoints}",
            *shlex.split(subcommand),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, "PYTHONUNBUFFERED": "1"},
        )

    async def _run(self, subcommand: str, expect: str = "") -> None:
        """Run kvctl and show its output. Raises LocalError if it fails, or if the output does not contain `expect`."""
        process = await self._start(subcommand)
        try:
            async with asyncio.timeout(STEP_SECONDS):
                output, _ = await process.communicate()
        except TimeoutError:
            raise LocalError(f"`kvctl {subcommand}` did not finish within {STEP_SECONDS:.0f} s") from None
        finally:
            await _kill(process)
        text = output.decode(errors="replace")
        self._console.print(text.rstrip(), markup=False)
        if process.returncode != 0:
            raise LocalError(f"`kvctl {subcommand}` exited with code {process.returncode}")
        if expect not in text:
            raise LocalError(f"`kvctl {subcommand}` did not print {expect!r}")

    async def _read_until(self, process: asyncio.subprocess.Process, expected: str) -> str:
        assert process.stdout is not None
        output = ""
        try:
            async with asyncio.timeout(STEP_SECONDS):
                while expected not in output:
                    line = await process.stdout.readline()
                    if not line:
                        raise LocalError(f"the watch exited:\n{output}")
                    output += line.decode(errors="replace")
        except TimeoutError:
            raise LocalError(f"the watch did not see {expected!r}; it printed:\n{output}") from None
        return output


async def _kill(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()
