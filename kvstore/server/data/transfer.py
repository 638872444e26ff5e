"""Downloads the files of one snapshot, piece by piece and from several members at once.

The *first source* has made the snapshot, as a frozen copy of its store, and can provide every file. The other sources
help with the files that their stores have too. RocksDB never modifies a file, so members whose stores began as
snapshots of one another share their older files. Members that were bootstrapped together share none.

A file is accepted when its checksum matches, no matter which member sent which piece.
"""

import asyncio
from dataclasses import dataclass, field
from typing import Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import TIMEOUT_CONNECTION_LOST, Code, KvError
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest, ReadStateResponse
from kvstore.server.data.snapshot_writer import CorruptFile
from kvstore.server.members.leader_calls import OPEN_STATE, READ_STATE, Ask
from raft.errors import MalformedMessage
from raft.snapshot import SnapshotArrival, SnapshotHeader
from raft.transport.snapshot_codec import decode_piece, encode_header

log = structlog.get_logger(__name__)

COMPARE_SECONDS: Final = 5.0  # how long a source may take to say which files it has
READ_SECONDS: Final = 60.0  # read timeout; long, because the source may throttle its sending rate
CONCURRENT_FILES: Final = 4  # files fetched in parallel from each member, to hide the network's latency
AHEAD_BYTES: Final = 512 << 10  # how many bytes of one file are requested in parallel
TRIES: Final = 5  # attempts to read a piece from the first source, one second apart

# Errors that are the fault of the source, not of this member.
SOURCE_ERRORS: Final = (KvError, DecodeError, MalformedMessage, CorruptFile)


@dataclass(slots=True, eq=False)
class _File:
    """One file of the snapshot, and the progress of its download."""

    index: int  # its position in the snapshot's header
    name: str
    size: int
    received: int  # how many of its bytes have arrived
    other_sources: set[int] = field(default_factory=set)  # the members that have it, besides the first source


@final
class Transfer:
    """Fetches the files of one frozen copy, and writes them to `arrival`. `ask` calls an RPC of another member."""

    def __init__(
        self, ask: Ask, first_source: int, copy_number: int, header: SnapshotHeader, arrival: SnapshotArrival
    ) -> None:
        self._ask = ask
        self._first_source = first_source
        self._copy_number = copy_number  # the number by which the first source identifies its frozen copy
        self._header = header
        self._arrival = arrival
        self._files = [
            _File(index, file.name, file.size, received=arrival.offsets[index])
            for index, file in enumerate(header.files)
        ]
        self._pending = [file for file in self._files if file.received < file.size]  # these wait for a worker
        self._bytes_by_source: dict[int, int] = {}  # for the log

    async def run(self, others: list[int]) -> None:
        """Fetch all files, with the help of the members in `others`."""
        await asyncio.gather(*[self._add_source(other) for other in others])
        # Put the files that the most members have at the front, where the other sources take theirs. The first source
        # takes files from the back, so it begins with those that no other source can provide.
        self._pending.sort(key=lambda file: len(file.other_sources), reverse=True)

        workers = [self._fetch_from_first_source() for _ in range(CONCURRENT_FILES)]
        for other in others:
            workers += [self._fetch_from_other_source(other) for _ in range(CONCURRENT_FILES)]
        tasks = [asyncio.create_task(worker) for worker in workers]
        try:
            await asyncio.gather(*tasks)
            await self._fetch_from_first_source()  # fetch the files that other sources failed to provide
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        bytes_by_member = {f"{member:x}": size for member, size in self._bytes_by_source.items()}
        log.info("fetched a snapshot", bytes_by_member=bytes_by_member)

    # Which source provides which file

    async def _add_source(self, member: int) -> None:
        """Query which of the files a member has too, and record it as a source of those."""
        request = OpenStateRequest(header=encode_header(self._header)).SerializeToString()
        try:
            response = OpenStateResponse.FromString(await self._ask(member, OPEN_STATE, request, COMPARE_SECONDS))
        except SOURCE_ERRORS as error:
            log.info("member cannot provide snapshot files", member=f"{member:x}", reason=str(error))
            return

        common_indexes = set(response.common)
        for file in self._files:
            if file.index in common_indexes:
                file.other_sources.add(member)

    def _drop_source(self, member: int) -> None:
        for file in self._files:
            file.other_sources.discard(member)

    def _take_file_of(self, member: int) -> _File | None:
        """Remove and return the first pending file that this member has."""
        for file in self._pending:
            if member in file.other_sources:
                self._pending.remove(file)
                return file
        return None

    async def _fetch_from_first_source(self) -> None:
        while self._pending:
            await self._fetch_file(self._pending.pop(), self._first_source)

    async def _fetch_from_other_source(self, member: int) -> None:
        while file := self._take_file_of(member):
            try:
                await self._fetch_file(file, member)
            except SOURCE_ERRORS as error:
                log.info("could not fetch a snapshot file from a member", member=f"{member:x}", reason=str(error))
                self._pending.append(file)
                if isinstance(error, KvError) and error.code is Code.NOT_FOUND:
                    file.other_sources.discard(member)  # a RocksDB compaction has removed that member's copy
                else:
                    self._drop_source(member)

    # One file

    async def _fetch_file(self, file: _File, member: int) -> None:
        is_resumed = file.received > 0
        try:
            await self._fetch_missing_pieces(file, member)
        except CorruptFile:
            if not is_resumed:
                raise
            # The corrupt bytes may come from an earlier, interrupted transfer, so fetch the whole file again.
            await self._fetch_missing_pieces(file, member)

    async def _fetch_missing_pieces(self, file: _File, member: int) -> None:
        # The source chooses the piece size, so fetch one piece first and then the others in parallel.
        first_offset = file.received
        await self._fetch_pieces(file, [first_offset], member)
        piece_bytes = file.received - first_offset

        while file.received < file.size:
            end = min(file.received + AHEAD_BYTES, file.size)
            offsets = list(range(file.received, end, piece_bytes))
            await self._fetch_pieces(file, offsets, member)

    async def _fetch_pieces(self, file: _File, offsets: list[int], member: int) -> None:
        """Read consecutive pieces in parallel, and store those that precede the first failed read."""
        reads = [self._read_piece(file, offset, member) for offset in offsets]
        for piece in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(piece, BaseException):
                raise piece
            await self._store_piece(file, piece)
            self._bytes_by_source[member] = self._bytes_by_source.get(member, 0) + len(piece)

    # One piece

    async def _store_piece(self, file: _File, piece: bytes) -> None:
        try:
            await self._arrival.write(file.index, file.received, piece)
        except CorruptFile:
            file.received = 0  # the file must be fetched from its beginning
            raise
        file.received += len(piece)

    async def _read_piece(self, file: _File, offset: int, member: int) -> bytes:
        request = ReadStateRequest(file=file.index, offset=offset)
        if member == self._first_source:
            request.number = self._copy_number
        else:  # the other sources have no frozen copy, and read the file from the store that they use
            request.name = file.name
            request.size = file.size
        response = ReadStateResponse.FromString(await self._request_piece(member, request.SerializeToString()))

        piece = decode_piece(response.piece)
        is_requested = piece.file == file.index and piece.offset == offset
        if not is_requested or offset + len(piece.data) > file.size:
            raise MalformedMessage("received a snapshot chunk other than the requested one")
        return piece.data

    async def _request_piece(self, member: int, request: bytes) -> bytes:
        """Call ReadState. Only the first source gets retries, since the transfer can do without the others."""
        retries = TRIES - 1 if member == self._first_source else 0
        for _ in range(retries):
            try:
                return await self._ask(member, READ_STATE, request, READ_SECONDS)
            except KvError as error:
                if error != TIMEOUT_CONNECTION_LOST:
                    raise
                await asyncio.sleep(1)
        return await self._ask(member, READ_STATE, request, READ_SECONDS)
