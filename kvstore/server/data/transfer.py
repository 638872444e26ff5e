"""Downloads the files of another member's frozen copy, one after the other and piece by piece."""

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import Final

import structlog
from google.protobuf.message import DecodeError
from xxhash import xxh3_64_intdigest

from kvstore.errors import TIMEOUT_CONNECTION_LOST, KvError
from kvstore.pb.peer_pb2 import ReadStateRequest, ReadStateResponse
from kvstore.server.members.leader_calls import READ_STATE, Ask
from raft.errors import MalformedMessage
from raft.snapshot import SnapshotArrival, SnapshotFile
from raft.transport.snapshot_codec import decode_piece

log = structlog.get_logger(__name__)

READ_SECONDS: Final = 60.0  # read timeout; long, because the source may throttle its sending rate
PIECES_AHEAD: Final = 4  # requested at a time, so that the source, the network and this member's disk all have work
TRIES: Final = 5  # attempts to read a piece
RETRY_SECONDS: Final = 1.0


def piece_checksum(request: bytes, data: bytes) -> int:
    """The checksum covers the request too, so that no other piece can pass for the requested one."""
    return xxh3_64_intdigest(data, seed=xxh3_64_intdigest(request))


@dataclass(frozen=True, slots=True)
class Transfer:
    """The download of one frozen copy."""

    ask: Ask  # calls an RPC of another member
    source: int
    copy_number: int  # the number by which the source identifies its frozen copy
    files: list[SnapshotFile]

    async def run(self, arrival: SnapshotArrival) -> None:
        """Write the files that `arrival` lacks. Raises KvError, DecodeError, MalformedMessage and its errors."""
        for position, file in enumerate(self.files):
            if arrival.offsets[position] < file.size:
                await self._fetch_file(position, arrival)

    async def _fetch_file(self, position: int, arrival: SnapshotArrival) -> None:
        size = self.files[position].size
        data = await self._read_with_retries(position, 0)
        piece_bytes = len(data)  # the source chooses the size
        unrequested = deque(range(piece_bytes, size, piece_bytes))
        reads: deque[asyncio.Task[bytes]] = deque()
        try:
            for offset in range(0, size, piece_bytes):
                if offset:
                    data = await reads.popleft()
                while unrequested and len(reads) < PIECES_AHEAD:
                    reads.append(asyncio.create_task(self._read_with_retries(position, unrequested.popleft())))
                if len(data) != min(piece_bytes, size - offset):
                    raise MalformedMessage("received a snapshot piece of the wrong size")
                await arrival.write(position, offset, data)
        finally:
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)

    async def _read_with_retries(self, position: int, offset: int) -> bytes:
        """Bear with a faulty network for a while, since another source would have to send everything again."""
        for _ in range(TRIES - 1):
            try:
                return await self._read(position, offset)
            except (DecodeError, MalformedMessage) as error:
                log.warning("requesting a piece of a snapshot again", member=f"{self.source:x}", reason=str(error))
            except KvError as error:
                if error != TIMEOUT_CONNECTION_LOST:
                    raise
                await asyncio.sleep(RETRY_SECONDS)
        return await self._read(position, offset)

    async def _read(self, position: int, offset: int) -> bytes:
        file_id = self.files[position].sha256
        request = ReadStateRequest(number=self.copy_number, file=position, offset=offset, file_id=file_id)
        raw = request.SerializeToString()
        response = ReadStateResponse.FromString(await self.ask(self.source, READ_STATE, raw, READ_SECONDS))
        if data := response.data:
            if response.checksum != piece_checksum(raw, data):
                raise MalformedMessage("a snapshot piece was corrupted in transit")
            return data

        piece = decode_piece(response.piece)  # from a member up to 0.5
        if (piece.file, piece.offset) != (position, offset):
            raise MalformedMessage("received a snapshot piece other than the requested one")
        return piece.data
