"""Serves a frozen copy of this member's state to any other member that requests it.

    OpenState                 a frozen copy of what is applied here, with the checksums of its files
    ReadState(file, offset)   a piece of it, with a checksum of its own
    OpenState(header)         which files of another member's frozen copy this one has too
    ReadState(name, offset)   a piece of one of these
    ReadState(done)           everything has arrived

The receiver (fetching.py) decides what to request and when. Headers and pieces use the same encoding and checks as
raft's snapshots.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, final

from kvstore.common.failpoints import fail_async
from kvstore.errors import MALFORMED, TOO_MANY_REQUESTS, Code, KvError
from kvstore.mvcc.slices import in_thread
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest, ReadStateResponse
from kvstore.server.data.snapshots import FolderReader, Snapshots, is_fixed
from kvstore.server.members.leader_calls import OPEN_STATE, READ_STATE, LeaderCalls
from kvstore.server.members.traffic import PeerTraffic
from kvstore.server.replica import Replica
from raft.errors import MalformedMessage
from raft.snapshot import SnapshotHeader
from raft.transport.base import Pace
from raft.transport.snapshot_codec import PIECE_BYTES_MAX, Piece, decode_header, encode_header, encode_piece

KEEP_SECONDS: Final = 60.0  # a frozen copy is removed when nobody has read it for this long
# The maximum number of frozen copies that are open at the same time.
OPEN_MAX: Final = 4

GONE: Final = KvError(Code.NOT_FOUND, "etcdserver: the requested snapshot file does not exist on this member")


@dataclass(slots=True)
class _Shared:
    """A frozen copy that another member reads."""

    reader: FolderReader
    end: Callable[[bool], None]  # records the end of the transfer in the metrics (PeerTraffic.begin)
    timer: asyncio.TimerHandle


@final
class StateSource:
    """Serves the RPCs OpenState and ReadState."""

    def __init__(self, replica: Replica, calls: LeaderCalls, snapshots: Snapshots, traffic: PeerTraffic) -> None:
        self._replica = replica
        self._snapshots = snapshots
        self._pace = Pace(replica.config.snapshot_bytes_per_second)
        self._traffic = traffic
        self._open_copies: dict[int, _Shared] = {}  # the open frozen copies, by the number that OpenState returned
        self._last_number = 0
        calls.methods[OPEN_STATE] = self._answer_open
        calls.methods[READ_STATE] = self._answer_read

    async def _answer_open(self, raw: bytes) -> bytes:
        """Serve OpenState. The new frozen copy has everything that was committed before the call."""
        request = OpenStateRequest.FromString(raw)
        if request.header:  # the caller fetches another member's frozen copy, and looks for further sources
            return await self._compare(request.header)
        await self._replica.linearizable()
        if len(self._open_copies) >= OPEN_MAX:
            raise TOO_MANY_REQUESTS.fresh()

        reader = await self._snapshots.take()
        self._last_number += 1
        end = self._traffic.begin("send", request.member)
        self._open_copies[self._last_number] = _Shared(reader, end, self._close_later(self._last_number))
        header = SnapshotHeader(reader.meta, self._replica.member_id, self._replica.node.term, reader.files)
        return OpenStateResponse(number=self._last_number, header=encode_header(header)).SerializeToString()

    async def _compare(self, header: bytes) -> bytes:
        """Report which files of another member's frozen copy this member's store has too."""
        try:
            files = decode_header(header, self._replica.member_id).files
        except MalformedMessage as error:
            raise MALFORMED.fresh() from error
        sizes = await in_thread(self._snapshots.sizes_used)
        # Only immutable files can be shared. Name and size suffice here, since the receiver verifies the checksum.
        common = [
            index for index, file in enumerate(files) if is_fixed(file.name) and sizes.get(file.name) == file.size
        ]
        return OpenStateResponse(common=common).SerializeToString()

    async def _answer_read(self, raw: bytes) -> bytes:
        request = ReadStateRequest.FromString(raw)
        if request.done:
            self._close(request.number, arrived=True)
            return ReadStateResponse().SerializeToString()

        await fail_async("stateBeforeRead")
        # A file of the store in use is requested by name, and a file of a frozen copy by its position.
        read = self._read_current if request.name else self._read_frozen
        data = await read(request)
        if not data:
            raise GONE.fresh()
        await self._pace.spend(len(data))
        return ReadStateResponse(piece=encode_piece(Piece(request.file, request.offset, data))).SerializeToString()

    async def _read_frozen(self, request: ReadStateRequest) -> bytes:
        """Read a piece of a frozen copy, and keep that copy open. Returns b"" if there is no such piece."""
        shared = self._open_copies.get(request.number)
        if shared is None or request.file >= len(shared.reader.files):
            return b""
        shared.timer.cancel()
        shared.timer = self._close_later(request.number)

        reader = shared.reader
        file = reader.files[request.file]
        size = min(PIECE_BYTES_MAX, file.size - request.offset)
        if size <= 0:
            return b""
        return await in_thread(lambda: reader.read(file.name, request.offset, size))

    async def _read_current(self, request: ReadStateRequest) -> bytes:
        """Read a piece of an immutable file of the store in use. Returns b"" if there is no such piece."""
        if not is_fixed(request.name):
            return b""
        return await in_thread(lambda: self._snapshots.read_used(request.name, request.size, request.offset))

    def _close_later(self, number: int) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(KEEP_SECONDS, self._close, number)

    def _close(self, number: int, arrived: bool = False) -> None:
        shared = self._open_copies.pop(number, None)
        if shared is not None:
            shared.timer.cancel()
            shared.end(arrived)
            self._snapshots.remove(shared.reader)

    def stop(self) -> None:
        for number in list(self._open_copies):
            self._close(number)
