"""Three real members with their gRPC, logs and stores. Only time, threads and TCP are simulated."""

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final
from unittest.mock import patch

from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.engine.cold_reads import ColdReads
from raft.testing.loop import MILLISECOND
from tests.sim.member.environment import Environment
from tests.sim.member.member import Member
from tests.sim.member.options import Options
from tests.sim.member.tcp import End

SETTLING_SECONDS: Final = 8
_OPTIONS: Final = Options(client_delay=MILLISECOND // 5, sync_delay=0, thread_delay=0, slice_steps=10**9)


class Cluster(Environment):
    def __init__(self, path: Path) -> None:
        super().__init__(_OPTIONS, path, trace=None)
        self.members = [Member(self, number, has_real_disk=True, has_real_transport=True) for number in (1, 2, 3)]

    @property
    def leader(self) -> Member:
        (leader,) = [member for member in self.members if member.leads]
        return leader


def simulate[T](scenario: Callable[[Cluster], Awaitable[T]]) -> T:
    async def main() -> T:
        for member in cluster.members:
            member.start()
        await asyncio.sleep(SETTLING_SECONDS)
        return await scenario(cluster)

    with (
        tempfile.TemporaryDirectory() as path,
        # Whether these two are called depends on how long real reads take.
        patch.object(ColdReads, "note_slow_read", lambda *_: None),
        patch.object(Engine, "note_slow_scan", lambda *_: None),
        patch.object(End, "get_write_buffer_size", lambda _: 0),  # the kernel takes so few bytes at once
    ):
        cluster = Cluster(Path(path))
        try:
            return cluster.run(main())
        finally:
            for member in cluster.members:
                member.release()
