"""SimTestbed: the processes, clients and users of the workloads in a simulated world."""

import asyncio
from collections import Counter
from collections.abc import Awaitable
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple, final

from kvstore.client import Client
from raft.testing.loop import SECOND, Process
from tests.sim.member.balancer import BALANCER
from tests.sim.member.world import World
from tests.support.workloads.testbed import Program, Testbed

_PREFIXES: Final = ("", "kvstore/tasks/", "kvstore/topics/", "kvstore/subscriptions/", "kvstore/streams/")
_TIMEOUTS: Final = (1.0, 5.0, 5.0, 30.0, 3600.0)
_NEW_MEMBERS: Final = 4  # the addresses that clients know beyond those of the first members


class Caller(NamedTuple):
    process: Process
    client: Client
    user: str


@final
class SimTestbed(Testbed):
    def __init__(self, world: World, *, has_fixed_members: bool = True) -> None:
        self.world = world
        self.seed = world.options.seed
        self.faults = world.options.kinds
        self.has_true_time = self.faults.isdisjoint({"drift", "skew", "wrong_clock"})
        self.is_gentle = "gentle" in self.faults
        self.has_fixed_members = has_fixed_members
        self.processes: list[Process] = []  # those that run
        self.supervised: dict[Process, Program] = {}
        self.callers: list[Caller] = []
        self._rng = world.options.stream("testbed")
        self._is_over = False
        count = world.options.members + (0 if has_fixed_members else _NEW_MEMBERS)
        self._addresses = [f"m{number}:2379" for number in range(1, count + 1)]

    def now(self) -> float:
        return self.world.loop.now / SECOND

    def block(self, seconds: float) -> float:
        process = self.world.loop.current
        process.be_busy(int(seconds * SECOND))
        return process.busy_until / SECOND

    def complain(self, text: str) -> None:
        self.world.complain(text)

    def mark(self, name: str) -> None:
        self.world.marks[name] += 1

    def note(self, text: str) -> None:
        self.world.note("program", f"{self.world.loop.current.name}: {text}")

    # Clients

    def client_settings(self, user: str) -> dict[str, Any]:
        endpoints = self._rng.sample(self._addresses, len(self._addresses))
        if self.has_fixed_members and not self.is_gentle:
            endpoints = self._rng.choice([*[endpoints] * 5, [BALANCER], endpoints[:1]])
        return {"endpoints": endpoints, "timeout": self._rng.choice(_TIMEOUTS), **self.login(user)}

    def login(self, user: str) -> dict[str, Any]:
        return {"user": user, "password": user} if "users" in self.faults else {}

    def adopt(self, client: Client, user: str) -> None:
        self.callers.append(Caller(self.world.loop.current, client, user))

    @cached_property
    def root(self) -> Client:
        """The simulator's own client."""
        return Client(self._addresses, **self.login("root"))

    async def add_users(self, client: Client, names: list[str]) -> None:
        for name in ("root", *names):
            await client.auth.user_add(name, name)
            await client.auth.role_add(name)
            await client.auth.user_grant_role(name, name)
        for name in names:
            for prefix in _PREFIXES:
                await client.auth.role_grant_permission(name, "readwrite", prefix + name, prefix=True)
        await client.auth.enable()

    # Processes

    def new_process(self, name: str) -> Process:
        loop = self.world.loop
        # A process inherits no context variables from the program that starts it.
        process = loop.root.context.copy().run(Process, loop, name, loop.now)
        self.processes.append(process)
        if "slow_link" in self.faults:
            self.world.tcp.slow_links.add(process)
        return process

    def start(self, name: str, program: Program) -> Awaitable[None]:
        return self.new_process(name).spawn(program())

    def supervise(self, name: str, program: Program) -> None:
        async def run() -> None:
            await program()
            self.kill(process, is_silent=False)

        if not self._is_over:
            process = self.new_process(name)
            self.supervised[process] = program
            process.spawn(run())

    def kill(self, process: Process, *, is_silent: bool) -> None:
        """If `is_silent`, the process's machine is lost, so that nobody closes its connections."""
        self.world.check_tasks_of(process)
        process.kill()
        self.processes.remove(process)
        if not is_silent:
            self.world.tcp.reset(process)
        if program := self.supervised.pop(process, None):
            loop = self.world.loop
            restart = loop.now + self._rng.between(SECOND // 10, SECOND)
            loop.at(restart, self.supervise, process.name, program, context=loop.root.context)

    def kill_programs(self) -> None:
        self._is_over = True
        for process in list(self.processes):
            self.kill(process, is_silent=False)

    def waiting_lines(self) -> list[str]:
        """Say where the workloads' own coroutines are waiting."""
        lines: Counter[str] = Counter()
        for task in self.world.loop.every_task:
            if task.process in self.processes and (stack := _stack(task)) and "tests" in stack[0][0].parts:
                lines[f"{task.process.name}: " + " > ".join(f"{path.name}:{line}" for path, line in stack)] += 1
        return [f"{count} in {line}" for line, count in lines.items()]


def _stack(task: asyncio.Task[Any]) -> list[tuple[Path, int]]:
    stack = []
    coroutine = task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        stack.append((Path(frame.f_code.co_filename), frame.f_lineno))
        coroutine = coroutine.cr_await
    return stack
