"""Serves this member's state to a member that fetches a snapshot (fetching.py).

The snapshot is a *frozen copy*: a folder of hard links to the files of this member's store.

    OpenState()                       makes a frozen copy, and returns its number and a header that lists its files
    ReadState(number, file, offset)   returns a piece of a file of the frozen copy, with its checksum
    ReadState(number, done)           removes the frozen copy
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from kvstore.common import failpoints
from kvstore.errors import TOO_MANY_REQUESTS, Code, KvError
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest, ReadStateResponse
from kvstore.store.data.snapshots.snapshot_reader import FolderReader
from kvstore.store.data.snapshots.snapshots import Snapshots
from kvstore.store.data.snapshots.stalls import unless_stalled
from kvstore.store.data.snapshots.transfer import encode_response
from kvstore.store.membership.leader_calls import OPEN_STATE, READ_STATE, LeaderCalls
from kvstore.store.membership.traffic import PeerTraffic
from kvstore.store.node_settings import UNLIMITED_RATE
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.alarms import corrupt_members
from kvstore.store.state.mvcc.slices import in_thread
from raft.snapshot import SnapshotFailed, SnapshotHeader
from raft.transport.base import Pace
from raft.transport.snapshot_codec import encode_header

KEEP_SECONDS: Final = 60.0  # a frozen copy is removed when nobody has read it for this long
# The maximum number of frozen copies that are open at the same time.
OPEN_MAX: Final = 4
PIECE_BYTES: Final = 2 << 20  # a receiver with the lowest rate limit must store one within KEEP_SECONDS

GONE: Final = KvError(Code.NOT_FOUND, "etcdserver: the requested snapshot file does not exist on this member")
BEHIND: Final = KvError(Code.UNAVAILABLE, "etcdserver: this member is too far behind to provide a snapshot")
FOUND_CORRUPT: Final = KvError(Code.FAILED_PRECONDITION, "etcdserver: a corrupt member provides no snapshot")


@dataclass(slots=True)
class _OpenCopy:
    """A frozen copy that another member reads."""

    reader: FolderReader
    receiver: int
    record_end: Callable[[bool], None]  # records in the metrics whether the transfer has succeeded
    idle_timer: asyncio.TimerHandle


@final
class StateSource:
    """Serves the RPCs OpenState and ReadState."""

    def __init__(self, replica: Replica, calls: LeaderCalls, snapshots: Snapshots, traffic: PeerTraffic) -> None:
        self._replica = replica
        self._snapshots = snapshots
        self._pace = Pace(replica.config.snapshot_bytes_per_second or UNLIMITED_RATE)
        self._reading = asyncio.Lock()  # reads in order let the kernel read ahead, and leave the other cores alone
        self._traffic = traffic
        self._open_copies: dict[int, _OpenCopy] = {}  # the open frozen copies, by the number that OpenState returned
        self._last_number = 0
        calls.methods[OPEN_STATE] = self._serve_open_state
        calls.methods[READ_STATE] = self._serve_read_state

    async def _serve_open_state(self, raw: bytes) -> bytes:
        request = OpenStateRequest.FromString(raw)
        await self._wait_for_entry(request.index)
        self._refuse_if_corrupt()
        for number, copy in list(self._open_copies.items()):
            if copy.receiver == request.member:  # it has given up its earlier attempt
                self._close(number)
        if len(self._open_copies) >= OPEN_MAX:
            raise TOO_MANY_REQUESTS.fresh()

        replica = self._replica
        reader = await self._snapshots.take()
        self._last_number += 1
        self._open_copies[self._last_number] = _OpenCopy(
            reader=reader,
            receiver=request.member,
            record_end=self._traffic.begin("send", request.member),
            idle_timer=self._close_later(self._last_number),
        )
        header = SnapshotHeader(reader.meta, replica.member_id, replica.node.term, reader.files)
        return OpenStateResponse(number=self._last_number, header=encode_header(header)).SerializeToString()

    def _refuse_if_corrupt(self) -> None:
        if self._replica.member_id in corrupt_members(self._replica.store):
            raise FOUND_CORRUPT.fresh()

    async def _wait_for_entry(self, index: int) -> None:
        """Wait until this entry is applied, or for 0 all that are committed. Only the latter needs a quorum."""
        if not index:
            await self._replica.linearizable()
            return
        try:
            async with asyncio.timeout(self._replica.config.request_timeout):
                await self._replica.node.wait_applied(index)
        except TimeoutError:
            raise BEHIND.fresh() from None

    async def _serve_read_state(self, raw: bytes) -> bytes:
        request = ReadStateRequest.FromString(raw)
        if request.done:
            self._close(request.number, succeeded=not request.failed)
            return ReadStateResponse().SerializeToString()

        self._refuse_if_corrupt()  # the alarm may be newer than the frozen copy
        copy = self._open_copies.get(request.number)
        if copy is None or request.file >= len(copy.reader.files):
            raise GONE.fresh()
        file = copy.reader.files[request.file]
        size = min(PIECE_BYTES, file.size - request.offset)
        if size <= 0 or request.file_id != file.sha256:
            raise GONE.fresh()
        copy.idle_timer.cancel()
        copy.idle_timer = self._close_later(request.number)

        def read() -> bytes:
            return encode_response(raw, copy.reader.read(file.name, request.offset, size))

        async def read_in_turn() -> bytes:
            await failpoints.fail_async("stateBeforeRead")
            async with self._reading:
                return await in_thread(read)

        await self._pace.spend(size)
        try:
            return await unless_stalled(read_in_turn(), "source")
        except SnapshotFailed as error:
            raise KvError(Code.ABORTED, f"etcdserver: {error}") from error
        except OSError as error:
            raise KvError(Code.ABORTED, f"etcdserver: cannot read {file.name}: {error.strerror}") from error

    def _close_later(self, number: int) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(KEEP_SECONDS, self._close, number)

    def _close(self, number: int, succeeded: bool = False) -> None:
        copy = self._open_copies.pop(number, None)
        if copy is not None:
            copy.idle_timer.cancel()
            copy.record_end(succeeded)
            self._snapshots.release(copy.reader)

    def stop(self) -> None:
        for number in list(self._open_copies):
            self._close(number)
