"""Serves this member's state to a member that fetches a snapshot (fetching.py).

The receiver downloads from several members at once. It asks one of them, the first source, for a *frozen copy*: a
folder of hard links to the files of that member's store.

    OpenState()                       makes a frozen copy, and returns its number and a header that lists its files
    ReadState(number, file, offset)   returns a piece of a file of the frozen copy
    ReadState(number, done)           removes the frozen copy

The other members make no copy. They help with those of the listed files that their current stores have too.

    OpenState(header)                 returns which of the header's files this member has
    ReadState(name, offset)           returns a piece of such a file

Headers and pieces use the same encoding and checks as raft's snapshots.
"""

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, final

from kvstore.common import failpoints
from kvstore.errors import MALFORMED, TOO_MANY_REQUESTS, Code, KvError
from kvstore.mvcc.slices import in_thread
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest, ReadStateResponse
from kvstore.server.data.snapshot_reader import FolderReader, is_immutable
from kvstore.server.data.snapshots import Snapshots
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
class _OpenCopy:
    """A frozen copy that another member reads."""

    reader: FolderReader
    record_end: Callable[[bool], None]  # records in the metrics whether the transfer has succeeded
    idle_timer: asyncio.TimerHandle


@final
class StateSource:
    """Serves the RPCs OpenState and ReadState."""

    def __init__(self, replica: Replica, calls: LeaderCalls, snapshots: Snapshots, traffic: PeerTraffic) -> None:
        self._replica = replica
        self._snapshots = snapshots
        self._pace = Pace(replica.config.snapshot_bytes_per_second)
        self._traffic = traffic
        self._open_copies: dict[int, _OpenCopy] = {}  # the open frozen copies, by the number that OpenState returned
        self._last_number = 0
        calls.methods[OPEN_STATE] = self._serve_open_state
        calls.methods[READ_STATE] = self._serve_read_state

    async def _serve_open_state(self, raw: bytes) -> bytes:
        request = OpenStateRequest.FromString(raw)
        if request.header:  # the caller fetches another member's frozen copy, and looks for further sources
            return await self._report_common_files(request.header)
        return await self._open_copy(request.member)

    async def _open_copy(self, receiver: int) -> bytes:
        """Make a frozen copy that has everything that was committed before the call."""
        await self._replica.linearizable()
        if len(self._open_copies) >= OPEN_MAX:
            raise TOO_MANY_REQUESTS.fresh()

        reader = await self._snapshots.take()
        self._last_number += 1
        record_end = self._traffic.begin("send", receiver)
        self._open_copies[self._last_number] = _OpenCopy(reader, record_end, self._close_later(self._last_number))
        header = SnapshotHeader(reader.meta, self._replica.member_id, self._replica.node.term, reader.files)
        return OpenStateResponse(number=self._last_number, header=encode_header(header)).SerializeToString()

    async def _report_common_files(self, header: bytes) -> bytes:
        """Report which files of another member's frozen copy this member's store has too."""
        try:
            files = decode_header(header, self._replica.member_id).files
        except MalformedMessage as error:
            raise MALFORMED.fresh() from error
        sizes = await in_thread(lambda: _file_sizes(self._snapshots.current_folder))
        # Only immutable files can be shared. Name and size suffice here, since the receiver verifies the checksum.
        common = [
            index for index, file in enumerate(files) if is_immutable(file.name) and sizes.get(file.name) == file.size
        ]
        return OpenStateResponse(common=common).SerializeToString()

    async def _serve_read_state(self, raw: bytes) -> bytes:
        request = ReadStateRequest.FromString(raw)
        if request.done:
            self._close(request.number, succeeded=True)
            return ReadStateResponse().SerializeToString()

        await failpoints.fail_async("stateBeforeRead")
        # A file of the store in use is requested by name, and a file of a frozen copy by its position.
        read = self._read_current if request.name else self._read_frozen
        data = await read(request)
        if not data:
            raise GONE.fresh()
        await self._pace.spend(len(data))
        return ReadStateResponse(piece=encode_piece(Piece(request.file, request.offset, data))).SerializeToString()

    async def _read_frozen(self, request: ReadStateRequest) -> bytes:
        """Read a piece of a frozen copy, and keep that copy open. Returns b"" if there is no such piece."""
        copy = self._open_copies.get(request.number)
        if copy is None or request.file >= len(copy.reader.files):
            return b""
        copy.idle_timer.cancel()
        copy.idle_timer = self._close_later(request.number)

        reader = copy.reader
        file = reader.files[request.file]
        size = min(PIECE_BYTES_MAX, file.size - request.offset)
        if size <= 0:
            return b""
        return await in_thread(lambda: reader.read(file.name, request.offset, size))

    async def _read_current(self, request: ReadStateRequest) -> bytes:
        """Read a piece of an immutable file of the store in use. Returns b"" if there is no such piece."""
        if not is_immutable(request.name):
            return b""
        return await in_thread(lambda: _read_piece(self._snapshots.current_folder, request))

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


def _file_sizes(folder: Path) -> dict[str, int]:
    with os.scandir(folder) as entries:
        return {entry.name: entry.stat().st_size for entry in entries}


def _read_piece(folder: Path, request: ReadStateRequest) -> bytes:
    """Read the requested piece, or return b"" if the folder has no file of that name and size."""
    try:
        with (folder / request.name).open("rb", buffering=0) as file:
            if os.fstat(file.fileno()).st_size != request.size:
                return b""
            return os.pread(file.fileno(), PIECE_BYTES_MAX, request.offset)
    except FileNotFoundError:
        return b""
