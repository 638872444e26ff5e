"""Member: replicates a State with one call. This file has its arguments and its public methods.

state.py      State, and the encoding of commands, results and dumps
lifecycle.py  starts the member, runs its background tasks, and stops it
outbox.py     the commands of local callers, until their results are known
machine.py    applies each command once, and saves the state at save points
attributes.py compares and restores a state by attribute, across versions of its class
backup.py     the format of a backup
process.py    threads that outlive the main thread, and what a forked child must close
directory.py  the member's identity and log on disk
cluster.py    bootstrap, membership changes by address, and the comparison of digests
sync.py       SyncMember, the blocking twin
"""

import asyncio
import copy
import inspect
import re
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from os import PathLike
from pathlib import Path
from typing import Any, Final, Self

from raft.errors import ChangeRefused, ConfigError, DeadlineExceeded, Forked, NotLeader
from raft.member.backup import Backup
from raft.member.lifecycle import Environment, Lifecycle
from raft.member.process import DaemonRuntime
from raft.member.state import State, decode, decode_error, encode_command
from raft.storage.file_system import OsFileSystem
from raft.transport.grpc_network import GrpcNetwork, Tls
from raft.types import NO_NODE
from raft.values import Bytes, as_bytes

__all__ = ["Environment", "Member", "S", "T"]


TIMEOUT: Final = 10.0
_ADDRESS: Final = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\]):([1-9][0-9]{0,4})", re.ASCII)


class Member[S: State]:
    """A member of a cluster that replicates `state`. Use it as an async context manager; see raft/README.md."""

    def __init__(
        self,
        state: S,
        directory: str | PathLike[str],
        address: str,
        peers: Iterable[str] = (),
        *,
        join: str | None = None,
        backup: bytes | None = None,
        listen: str | None = None,
        tls: Tls | None = None,
        election_seconds: float = 1.0,
        checkpoint_seconds: float = 10.0,
        hand_over_if_unfit: bool = True,
        environment: Environment | None = None,
    ) -> None:
        if not isinstance(state, State) or inspect.iscoroutinefunction(state.apply):
            raise TypeError("`state` must be an instance of a subclass of raft.State, whose `apply` is not async")
        if type(state).dump is not State.dump and type(state).restore is State.restore:
            raise TypeError(f"{type(state).__name__} overrides `dump`, so it must also override `restore`")
        if isinstance(peers, str):
            raise TypeError("`peers` must be a list of addresses")
        peers = sorted(map(_checked, {address, *peers}))
        if join is not None and (_checked(join) == address or peers != [address]):
            raise ConfigError("`join` must be the address of another member, and excludes `peers`")
        if not isinstance(backup, Bytes | None):
            raise TypeError("`backup` must be the bytes that `backup()` has returned")
        if join is not None and backup is not None:
            raise ConfigError("`backup` begins a new cluster, and so excludes `join`")
        if not (election_seconds > 0 and checkpoint_seconds > 0):
            raise ConfigError("election_seconds and checkpoint_seconds must be positive")
        self.address = address
        self._state = state
        environment = environment or Environment(
            GrpcNetwork(tls, listen and _checked(listen), DaemonRuntime), OsFileSystem(), DaemonRuntime()
        )
        self._life = Lifecycle(
            state,
            Path(directory),
            address,
            peers,
            join=join,
            listen=listen or address,
            backup=None if backup is None else Backup.decode(as_bytes(backup)),
            election_seconds=election_seconds,
            checkpoint_seconds=checkpoint_seconds,
            hand_over_if_unfit=hand_over_if_unfit,
            environment=environment,
        )

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        with suppress(Forked):  # a child leaves the block when it exits
            await self.stop()

    async def start(self) -> None:
        """Open the directory and the port. This does not wait for other members to start, or for a leader."""
        await self._life.start()

    async def stop(self) -> None:
        """Hand over the leadership, and close the port and the directory. The member stays a part of its cluster."""
        await self._life.stop()

    async def wait_stopped(self) -> None:
        """Wait until the member has stopped. If it has stopped by itself, raise the cause, such as Removed."""
        await self._life.wait_stopped()

    @property
    def leader(self) -> str | None:
        """The address of the leader as far as this member knows, or None."""
        return self._life.leader

    @property
    def is_leader(self) -> bool:
        return self._life.is_leader

    @property
    def members(self) -> list[str]:
        """The addresses of the members as far as this member knows, including those that are still being added."""
        return sorted(self._life.cluster.roster.members) if self._life.has_started else []

    async def execute(
        self,
        command: Any,
        *,
        timeout: float | None = TIMEOUT,
        idempotency_key: str | None = None,
        term: int | None = None,
    ) -> Any:
        """Apply `command` once on every member. Return the result of State.apply, or raise its exception.

        With `term`, it is applied before every command of a later leader, or not at all, which raises NotLeader.
        """
        self._life.check()
        if term is not None and not self._life.leads(term):
            raise NotLeader(f"{self.address} is not the leader of term {term!r}, and the command was not applied")
        cluster = self._life.cluster
        outbox = self._life.outbox
        data = encode_command(command)
        call = outbox.add(data, b"" if idempotency_key is None else str(idempotency_key).encode(), term)
        timer = None
        try:
            if timeout is not None:
                timer = call.outcome.get_loop().call_later(timeout, outbox.resolve, call.sequence, None)
            if cluster.is_running:
                cluster.node.wake()
            outcome = await call.outcome
        finally:
            outbox.remove(call)
            if timer is not None:
                timer.cancel()
        if outcome is None:
            what = "the outcome of the command is unknown" if call.is_sent else "the command was not applied"
            raise self._deadline(what, call.is_sent)
        if isinstance(outcome, Exception):
            raise outcome
        if outcome.startswith(b"e"):
            raise decode_error(outcome)
        return decode(outcome)

    async def read[T](self, function: Callable[[S], T], *, timeout: float | None = TIMEOUT, stale: bool = False) -> T:
        """Return `function(state)`. The state includes every command that has completed anywhere before this call.

        With `stale`, the local state is read at once, even without a quorum.
        """
        self._life.check(needs_state=not stale)
        if not stale:
            try:
                async with asyncio.timeout(timeout):
                    await self._catch_up()
            except TimeoutError:
                raise self._deadline("the read was not confirmed", False) from None
        return function(self._state)

    async def watch[T](self, function: Callable[[S], T], *, timeout: float | None = TIMEOUT) -> AsyncIterator[T]:
        """Yield what `read` returns, and then each different result as this member applies commands.

        Results that come and go while the caller is busy are skipped. `timeout` applies to the first result.
        """
        result = await self.read(function, timeout=timeout)
        machine = self._life.machine
        while True:
            index = machine.applied_index
            previous = copy.deepcopy(result)  # the state or the caller may change the result in place
            yield result
            self._life.check()
            # Comparing the index keeps a result that equals nothing, such as NaN, from being yielded without end.
            while machine.applied_index == index or machine.doubt or (result := function(self._state)) == previous:
                await self._life.wait_state_changed()

    async def backup(self, *, timeout: float | None = TIMEOUT, stale: bool = False) -> bytes:
        """Return bytes from which a new cluster can begin. They include every command that has completed anywhere.

        With `stale`, no quorum is needed, and they include every command in this member's log, committed or not.
        """
        await self.read(lambda _: None, timeout=timeout, stale=stale)
        cluster = self._life.cluster
        if not cluster.is_running or not cluster.node.last_index:
            raise ConfigError(f"{self.address} has not received the state of a cluster, so it has nothing to back up")
        index, _, snapshot = await self._life.machine.latest_sound_state()
        status = cluster.node.status()
        entries = [entry for entry in cluster.node.entries_after(index) if stale or entry.index <= status.commit]
        return Backup(status.term, snapshot, entries).encode()

    async def status(self) -> dict[str, Any]:
        """Return this member's view of the cluster as JSON values, at once. raft/README.md lists the keys."""
        self._life.check(needs_state=False)
        cluster = self._life.cluster
        machine = self._life.machine
        status = cluster.node.status() if cluster.is_running else None
        return {
            "address": self.address,
            "role": status.role.name.lower() if status else "starting",
            "term": status.term if status else 0,
            "leader": self.leader,
            "last_term": status.last_term if status else 0,
            "last_index": status.last_index if status else 0,
            "commit_index": status.commit if status else 0,
            "applied_index": machine.applied_index,
            "members": cluster.member_statuses() if status else {},
            "problems": [*filter(None, [machine.divergence, machine.save_problem]), *cluster.obstacles("")],
        }

    async def transfer_leadership(self, to: str | None = None, *, timeout: float | None = TIMEOUT) -> None:
        """If this member leads, hand over to `to` or to the most up-to-date voter. Wait until another member leads.

        Raises ChangeRefused if that voter is not reachable, and NotLeader if a third member leads instead of `to`.
        """
        try:
            async with asyncio.timeout(timeout):
                cluster = await self._life.ready()
                while not self.leader or (self.is_leader and to != self.address):
                    self._life.check(needs_state=False)
                    if not self.is_leader:
                        await self._life.wait_changed()
                        continue
                    target = cluster.roster.members.get(to or "", NO_NODE)
                    voters = cluster.transport.connected().intersection(cluster.node.status().configuration.voters)
                    if not voters or (to is not None and target not in voters):
                        raise ChangeRefused(f"{to} is not a reachable voter" if to else "no other voter is reachable")
                    await cluster.node.transfer_leadership(target)
        except TimeoutError:
            raise self._deadline("no other member has taken over", True) from None
        if to is not None and self.leader != to:
            raise NotLeader(f"the leader is {self.leader}, and only it can hand over to {to}")

    async def add(self, address: str, *, timeout: float | None = 60.0) -> None:
        """Add the member that was started at `address`, and wait until it has caught up and votes."""
        await self._change("add", _checked(address), timeout)

    async def remove(self, address: str, *, timeout: float | None = TIMEOUT) -> None:
        """Remove a member, which need not be running."""
        await self._change("remove", _checked(address), timeout)

    @asynccontextmanager
    async def leadership(self) -> AsyncIterator[int]:
        """Wait until this member leads, and yield its term, which can serve as a fencing token.

        When the member stops leading, the body is cancelled, and the context raises NotLeader.
        """
        while True:
            if self._life.leads(term := (await self._life.ready()).node.term):
                await self._catch_up()  # the body sees everything that earlier leaders have committed
                if self._life.leads(term):
                    break
            else:
                await self._life.wait_changed()

        async def watch() -> None:
            while self._life.leads(term):
                await self._life.wait_changed()
            scope.reschedule(0)

        try:
            async with asyncio.timeout(None) as scope:
                watcher = asyncio.create_task(watch())
                try:
                    yield term
                finally:
                    watcher.cancel()
        except TimeoutError:
            if not scope.expired():
                raise
            raise NotLeader(f"{self.address} is no longer the leader of term {term}") from None

    async def _change(self, method: str, address: str, timeout: float | None) -> None:
        try:
            async with asyncio.timeout(timeout):
                node_id = 0
                for step in ("find", "remove") if method == "remove" else ("add",):
                    while not (found := await (await self._life.ready()).request(step, address, node_id)):  # noqa: ASYNC110
                        await asyncio.sleep(self._life.tick_seconds)
                    node_id = found
        except TimeoutError:
            raise self._deadline(
                f"{method}({address!r}) has not completed, and can be repeated", True, address
            ) from None

    async def _catch_up(self) -> None:
        node = (await self._life.ready()).node
        await node.wait_applied(await node.read_index())
        self._life.check()
        while self._life.machine.doubt:
            await self._life.wait_state_changed()

    def _deadline(self, what: str, outcome_unknown: bool, address: str = "") -> DeadlineExceeded:
        cluster = self._life.cluster
        if not cluster.is_running:
            situation = (
                f"no cluster was found at {self._life.join}"
                if self._life.join
                else "the cluster is not bootstrapped yet, which needs all peers"
            )
        elif self.address not in cluster.roster.members:
            situation = "this member has not been added yet, which needs `join` or `add`, and a leader that reaches it"
        else:
            situation = f"the leader is {self.leader}" if self.leader else "there is no leader"
        error = DeadlineExceeded("; ".join([f"timed out, and {what}: {situation}", *cluster.obstacles(address)]))
        error.outcome_unknown = outcome_unknown
        return error


def _checked(address: str) -> str:
    found = _ADDRESS.fullmatch(address) if isinstance(address, str) else None
    if found is None or int(found[2]) > 65535:
        raise ConfigError(f"{address!r} is not an address of the form host:port")
    return address
