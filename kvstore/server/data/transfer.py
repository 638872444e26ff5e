"""Downloads the files of one snapshot, piece by piece and from several members at once.

The *first source* has made the snapshot, as a frozen copy of its store, and can provide every file. The other sources
help with the files that their stores have too. RocksDB never modifies a file, so members whose stores began as
snapshots of one another share their older files. Members that were bootstrapped together share none.

A file is accepted when its checksum matches, no matter which member sent which piece.
"""

import asyncio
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


@final
class Transfer:
    """Fetches the files of one frozen copy."""

    def __init__(self, ask: Ask, first: int, number: int, header: SnapshotHeader, arrival: SnapshotArrival) -> None:
        self._ask = ask
        self._first_source = first
        # The number by which the first source identifies its frozen copy.
        self._copy_number = number
        self._header = header
        self._files = header.files
        self._arrival = arrival
        self._received_bytes = list(arrival.offsets)  # how many bytes of each file have arrived
        # The indexes of the incomplete files that are not being fetched.
        self._pending = [index for index, file in enumerate(self._files) if self._received_bytes[index] < file.size]
        self._common_files: dict[int, set[int]] = {}  # for each member, the indexes of the files that it also has
        self._bytes_by_source: dict[int, int] = {}  # how many bytes have arrived from each member

    async def run(self, others: list[int]) -> None:
        """Fetch all files, with the help of the members in `others`."""
        common_files = await asyncio.gather(*[self._query_common_files(other) for other in others])
        self._common_files = dict(zip(others, common_files, strict=True))
        # Put the files that the most members have at the front, where the other sources take theirs. The first source
        # takes files from the back, so it begins with those that no other source can provide.
        self._pending.sort(key=self._count_other_sources, reverse=True)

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
        log.info(
            "fetched a snapshot",
            bytes_by_member={f"{member:x}": size for member, size in self._bytes_by_source.items()},
        )

    def _count_other_sources(self, index: int) -> int:
        return len([files for files in self._common_files.values() if index in files])

    async def _query_common_files(self, member: int) -> set[int]:
        """Return the indexes of the snapshot's files that this member has too."""
        request = OpenStateRequest(header=encode_header(self._header)).SerializeToString()
        try:
            response = OpenStateResponse.FromString(await self._ask(member, OPEN_STATE, request, COMPARE_SECONDS))
        except SOURCE_ERRORS as error:
            log.info("member cannot provide snapshot files", member=f"{member:x}", reason=str(error))
            return set()
        return set(response.common)

    async def _fetch_from_first_source(self) -> None:
        """Fetch the remaining files from the first source, beginning with those that no other source has."""
        while self._pending:
            await self._fetch_file(self._pending.pop(), self._first_source)

    async def _fetch_from_other_source(self, member: int) -> None:
        """Fetch from one of the other sources the files that it has too."""
        while True:
            available = (index for index in self._pending if index in self._common_files[member])
            index = next(available, None)
            if index is None:
                return
            self._pending.remove(index)
            try:
                await self._fetch_file(index, member)
            except SOURCE_ERRORS as error:
                log.info("could not fetch a snapshot file from a member", member=f"{member:x}", reason=str(error))
                self._pending.append(index)
                if isinstance(error, KvError) and error.code is Code.NOT_FOUND:
                    self._common_files[member].discard(index)  # a RocksDB compaction has removed that member's copy
                else:
                    self._common_files[member].clear()  # request nothing more from this member

    # One file

    async def _fetch_file(self, index: int, member: int) -> None:
        is_resumed = self._received_bytes[index] > 0
        try:
            await self._fetch_missing_pieces(index, member)
        except CorruptFile:
            if not is_resumed:
                raise
            # The corrupt bytes may come from an earlier, interrupted transfer, so fetch the whole file again.
            await self._fetch_missing_pieces(index, member)

    async def _fetch_missing_pieces(self, index: int, member: int) -> None:
        # The source chooses the piece size, so fetch one piece first and then the others in parallel.
        first_offset = self._received_bytes[index]
        await self._fetch_pieces(index, [first_offset], member)
        piece_bytes = self._received_bytes[index] - first_offset

        size = self._files[index].size
        while self._received_bytes[index] < size:
            start = self._received_bytes[index]
            end = min(start + AHEAD_BYTES, size)
            await self._fetch_pieces(index, list(range(start, end, piece_bytes)), member)

    async def _fetch_pieces(self, index: int, offsets: list[int], member: int) -> None:
        """Read consecutive pieces in parallel, and store those that precede the first failed read."""
        reads = [self._read_piece(index, offset, member) for offset in offsets]
        for piece in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(piece, BaseException):
                raise piece
            await self._store_piece(index, piece)
            self._bytes_by_source[member] = self._bytes_by_source.get(member, 0) + len(piece)

    async def _store_piece(self, index: int, piece: bytes) -> None:
        try:
            await self._arrival.write(index, self._received_bytes[index], piece)
        except CorruptFile:
            self._received_bytes[index] = 0  # the file must be fetched from its beginning
            raise
        self._received_bytes[index] += len(piece)

    async def _read_piece(self, index: int, offset: int, member: int) -> bytes:
        file = self._files[index]
        request = ReadStateRequest(file=index, offset=offset)
        if member == self._first_source:
            request.number = self._copy_number
        else:  # the other sources have no frozen copy, and read the file from the store that they use
            request.name = file.name
            request.size = file.size
        response = ReadStateResponse.FromString(await self._request_piece(member, request.SerializeToString()))
        piece = decode_piece(response.piece)
        if (piece.file, piece.offset) != (index, offset) or offset + len(piece.data) > file.size:
            raise MalformedMessage("received a snapshot chunk other than the requested one")
        return piece.data

    async def _request_piece(self, member: int, request: bytes) -> bytes:
        retries = TRIES - 1 if member == self._first_source else 0
        for _ in range(retries):
            try:
                return await self._ask(member, READ_STATE, request, READ_SECONDS)
            except KvError as error:
                if error != TIMEOUT_CONNECTION_LOST:
                    raise
                await asyncio.sleep(1)
        return await self._ask(member, READ_STATE, request, READ_SECONDS)
