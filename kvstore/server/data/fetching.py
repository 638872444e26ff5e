"""Fetches a snapshot from several members in parallel.

    the first source   OpenState: a frozen copy, and the checksums of its files
                       ReadState: chunks of those files
    all other sources  OpenState: which of these files they have too
                       ReadState: chunks of those files

RocksDB never modifies a file, so members whose stores began as snapshots of one another share their older files, under
the same names. Members that were bootstrapped together share none; then the first source provides everything.

A file is accepted when its checksum matches, no matter which member sent which chunk. If the first source fails, the
next one makes a frozen copy, and data already received for files that it also has is not sent again (FolderWriter).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Final, TypeAlias, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import TIMEOUT_CONNECTION_LOST, Code, KvError
from kvstore.mvcc.slices import in_thread
from kvstore.pb.peer_pb2 import OpenStateRequest, OpenStateResponse, ReadStateRequest, ReadStateResponse
from kvstore.server.data.snapshot_writer import CorruptFile, FolderWriter
from kvstore.server.members.leader_calls import OPEN_STATE, READ_STATE, Ask
from raft.errors import MalformedMessage
from raft.snapshot import SnapshotArrival, SnapshotFile, SnapshotHeader
from raft.transport.snapshot_codec import decode_header, decode_piece, encode_header
from raft.types import SnapshotMeta

log = structlog.get_logger(__name__)

# Takes a member's id, and returns a context manager that is held during the transfer from that member.
Watch: TypeAlias = Callable[[int], AbstractContextManager[object]]
Begin: TypeAlias = Callable[[SnapshotHeader], Awaitable[SnapshotArrival]]  # the signature of SnapshotReceiver.begin

OPEN_SECONDS: Final = 600.0  # a source may need this long to compute the checksums of a large state
COMPARE_SECONDS: Final = 5.0
READ_SECONDS: Final = 60.0  # read timeout; long, because the source may throttle its sending rate
CONCURRENT_FILES: Final = 4  # files fetched in parallel from each member, to hide the network's latency
AHEAD_BYTES: Final = 512 << 10  # how many bytes of one file are requested in parallel
TRIES: Final = 5  # attempts to read a piece from the first source, one second apart
_UNKNOWN_SIZE: Final = 0

NOBODY: Final = KvError(Code.NOT_FOUND, "etcdserver: no other member could provide a snapshot")
# Errors that are the fault of the source, not of this member.
_PEER_ERRORS: Final = (KvError, DecodeError, MalformedMessage, CorruptFile)


async def fetch(ask: Ask, own: int, members: list[int], begin: Begin, watch: Watch = nullcontext) -> SnapshotMeta:
    """Fetch a snapshot from `members`. Returns once all files have arrived and `SnapshotArrival.finish` is done.

    `own` is this member's ID. The context manager `watch(member)` is held while that member is the first source. Raises
    NOBODY if no member can provide a snapshot. Errors from `begin` and from the SnapshotArrival propagate.
    """
    for first in members:
        try:
            request = OpenStateRequest(member=own).SerializeToString()
            opened = OpenStateResponse.FromString(await ask(first, OPEN_STATE, request, OPEN_SECONDS))
            header = decode_header(opened.header, first)
            others = [member for member in members if member != first]
            with watch(first):
                arrival = await begin(header)
                try:
                    await _Transfer(ask, first, opened.number, header, arrival).run(others)
                    await arrival.finish()
                finally:
                    arrival.abandon()
        except _PEER_ERRORS as error:
            log.warning("could not fetch a snapshot from a member", member=f"{first:x}", reason=str(error))
        else:
            # Let the source remove its frozen copy now. If this call fails, the copy expires by itself.
            done = ReadStateRequest(number=opened.number, done=True).SerializeToString()
            with suppress(KvError):
                await ask(first, READ_STATE, done, COMPARE_SECONDS)
            return header.meta
    raise NOBODY.fresh()


@final
class _Transfer:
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
        self._sent_bytes: dict[int, int] = {}  # by member: the bytes that it has sent

    async def run(self, others: list[int]) -> None:
        common_files = await asyncio.gather(*[self._compare(other) for other in others])
        self._common_files = dict(zip(others, common_files, strict=True))
        # Put the files that the most members have at the front, where the other sources take theirs. The first source
        # takes files from the back, so it begins with those that no other source can provide.
        self._pending.sort(key=self._count_other_sources, reverse=True)

        workers = [self._fetch_rest() for _ in range(CONCURRENT_FILES)]
        for other in others:
            workers += [self._fetch_common(other) for _ in range(CONCURRENT_FILES)]
        tasks = [asyncio.create_task(worker) for worker in workers]
        try:
            await asyncio.gather(*tasks)
            await self._fetch_rest()  # fetch the files that other sources failed to provide
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        log.info(
            "fetched a snapshot", bytes_by_member={f"{member:x}": size for member, size in self._sent_bytes.items()}
        )

    def _count_other_sources(self, index: int) -> int:
        return len([files for files in self._common_files.values() if index in files])

    async def _compare(self, member: int) -> set[int]:
        """Return the indexes of the snapshot's files that this member has too."""
        request = OpenStateRequest(header=encode_header(self._header)).SerializeToString()
        try:
            response = OpenStateResponse.FromString(await self._ask(member, OPEN_STATE, request, COMPARE_SECONDS))
        except _PEER_ERRORS as error:
            log.info("member cannot provide snapshot files", member=f"{member:x}", reason=str(error))
            return set()
        return set(response.common)

    async def _fetch_rest(self) -> None:
        """Fetch the remaining files from the first source, beginning with those that no other source has."""
        while self._pending:
            await self._fetch_file(self._pending.pop(), self._first_source)

    async def _fetch_common(self, member: int) -> None:
        """Fetch from one of the other sources the files that it has too."""
        while True:
            available = (index for index in self._pending if index in self._common_files[member])
            index = next(available, None)
            if index is None:
                return
            self._pending.remove(index)
            try:
                await self._fetch_file(index, member)
            except _PEER_ERRORS as error:
                log.info("could not fetch a snapshot file from a member", member=f"{member:x}", reason=str(error))
                self._pending.append(index)
                if isinstance(error, KvError) and error.code is Code.NOT_FOUND:
                    self._common_files[member].discard(index)  # a RocksDB compaction has removed that member's copy
                else:
                    self._common_files[member].clear()  # request nothing more from this member

    async def _fetch_file(self, index: int, member: int) -> None:
        file = self._files[index]
        resumed_at = self._received_bytes[index]
        piece_bytes = _UNKNOWN_SIZE
        try:
            while self._received_bytes[index] < file.size:
                # The source chooses the piece size, so fetch one piece first and then the others in parallel.
                end = min(self._received_bytes[index] + AHEAD_BYTES, file.size)
                start = self._received_bytes[index]
                offsets = [start] if piece_bytes == _UNKNOWN_SIZE else list(range(start, end, piece_bytes))
                reads = [self._read(index, offset, member) for offset in offsets]
                pieces = await asyncio.gather(*reads, return_exceptions=True)
                for piece in pieces:  # keep the pieces that precede the first failed read
                    if isinstance(piece, BaseException):
                        raise piece
                    await self._arrival.write(index, self._received_bytes[index], piece)
                    self._received_bytes[index] += len(piece)
                    self._sent_bytes[member] = self._sent_bytes.get(member, 0) + len(piece)
                    if piece_bytes == _UNKNOWN_SIZE:
                        piece_bytes = len(piece)
        except CorruptFile:
            self._received_bytes[index] = 0
            if not resumed_at:
                raise
            # The corrupt bytes may come from an earlier, interrupted transfer, so fetch the whole file again.
            await self._fetch_file(index, member)

    async def _read(self, index: int, offset: int, member: int) -> bytes:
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


def into(writer: FolderWriter) -> Begin:
    """Return a `begin` callback for `fetch` that writes into the data directory of a member that is not running."""

    async def begin(header: SnapshotHeader) -> SnapshotArrival:
        received = await in_thread(lambda: writer.begin(header.meta, header.files))
        return _Arrival(writer, header.files, [received[file.name] for file in header.files])

    return begin


@final
class _Arrival(SnapshotArrival):
    """Passes a fetched snapshot to a FolderWriter, whose methods block."""

    def __init__(self, writer: FolderWriter, files: list[SnapshotFile], offsets: list[int]) -> None:
        self.offsets = offsets
        self._writer = writer
        self._files = files

    async def write(self, file: int, offset: int, data: bytes) -> None:
        await in_thread(partial(self._writer.write, self._files[file].name, offset, data))

    async def finish(self) -> None:
        await in_thread(self._writer.finish)

    def abandon(self) -> None:
        pass
