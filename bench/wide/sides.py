"""The systems that take turns: etcd and any number of builds, each with a cluster that holds the same keys."""

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self

from bench import clusters
from bench.builds import BUILDS, CHECKOUT, ROOT, builds_of, checkout_of, python_of, update_compiled
from bench.measure import Effort, Scene
from bench.messages import TXN
from bench.wide import data
from kvstore.operations.consistency.periodic_check import POLL_SECONDS, START_SECONDS
from kvstore.pb import rpc_pb2 as pb
from tests.compat.suites import modules

ETCD: Final = "etcd"
PUTS_PER_TXN: Final = 100
TXNS_AT_ONCE: Final = 8


@dataclass(frozen=True)
class System:
    name: str
    folder: Path  # of a build's code, or of etcd's programs

    @classmethod
    def etcd(cls) -> Self:
        """Return the etcd that the variable ETCD names, or else the current release, which is built on first use."""
        return cls(ETCD, Path(clusters.ETCD).parent if os.environ.get("ETCD") else modules.programs(modules.ETCD)[0])

    @classmethod
    def build(cls, name: str) -> Self:
        """Return `plain` or `compiled` of this checkout, or `OTHER[:compiled]` of another checkout or commit."""
        other, _, build = (str(CHECKOUT), "", name) if name in BUILDS else name.partition(":")
        if build not in ("", *BUILDS):
            raise OSError(f"{name}: a build is plain or compiled")
        checkout = checkout_of(other)
        if build == "compiled":
            update_compiled(checkout)
        return cls(name, builds_of(checkout)[build or "plain"])

    @property
    def python(self) -> str:
        return python_of(self.folder)

    @property
    def is_etcd(self) -> bool:
        return self.name == ETCD

    @property
    def member_options(self) -> dict[str, Any]:
        """The arguments of `Members` that select this system."""
        if self.is_etcd:
            return {"system": ETCD, "code": ROOT, "program": [str(self.folder / "etcd")]}
        return {"system": "kvstore", "code": self.folder}


@dataclass
class Side:
    """A system with its running cluster."""

    system: System
    scene: Scene
    keys: int
    past: int = 0  # the last revision of generation "a"

    async def write(self, prefix: str, numbers: Sequence[int], generation: str) -> int:
        """Put the keys of these numbers, and return the revision afterwards."""
        starts = iter(range(0, len(numbers), PUTS_PER_TXN))

        async def commit_batches() -> None:
            for start in starts:
                request = pb.TxnRequest()
                for number in numbers[start : start + PUTS_PER_TXN]:
                    put = pb.PutRequest(key=data.key(number, prefix), value=data.value(number, generation))
                    request.success.add(request_put=put)
                await self.scene.members.ask(self.scene.leader, TXN, request.SerializeToString())

        await asyncio.gather(*[commit_batches() for _ in range(TXNS_AT_ONCE)])
        return (await self.scene.state()).revision


@asynccontextmanager
async def filled(systems: Sequence[System], keys: int, *, has_users: bool) -> AsyncIterator[list[Side]]:
    async with AsyncExitStack() as running:
        sides = []
        for system in systems:
            started = await running.enter_async_context(clusters.cluster(tls=has_users, **system.member_options))
            sides.append(Side(system, Scene(*started, Effort()), keys))
        # Members compare their data once after a start. In a full store, that would slow the first rows.
        await asyncio.sleep(START_SECONDS + 2 * POLL_SECONDS)
        for side in sides:
            side.past = await side.write(data.PREFIX, range(keys), "a")
            await side.write(data.PREFIX, range(0, keys, 10), "b")
            if has_users:
                await side.scene.members.enable_auth([(b"/", b"0"), (b"connected", b"")])
            side.scene.leader = await side.scene.members.settled()
        yield sides
