"""Downloads the files of another member's frozen copy, one after the other and piece by piece.

A piece takes as long as the link needs, so a copy fails only on silence. The connection's keepalive detects a silent
network or process, and the source reports a silent disk (sharing.py).
"""

import asyncio
import re
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final, cast

import structlog
from xxhash import xxh3_64_intdigest

from kvstore.errors import TIMEOUT_CONNECTION_LOST, KvError
from kvstore.pb.peer_pb2 import ReadStateRequest
from kvstore.store.membership.leader_calls import READ_STATE, Ask
from kvstore.store.state.mvcc.encoding import field
from raft.errors import MalformedMessage
from raft.snapshot import SnapshotArrival, SnapshotFile
from raft.varint import varint

log = structlog.get_logger(__name__)

READ_SECONDS: Final = 3 * 3600.0  # only a last resort, since no deadline fits every link
RENEW_SECONDS: Final = 15.0  # how often a receiver that waits for a piece keeps the frozen copy from expiring
PIECES_AHEAD: Final = 4  # requested at a time, so that the source, the network and this member's disk all have work
TRIES: Final = 5  # attempts to read a piece
RETRY_SECONDS: Final = 1.0

_CHECKSUM_TAG: Final = b"\x11"  # the fields of ReadStateResponse
_DATA_TAG: Final = b"\x1a"
_RESPONSE_HEAD: Final = re.compile(rb"\x11.{8}\x1a[\x80-\xff]*.", re.DOTALL)  # it ends with the data's size as a varint


def _checksum_field(request: bytes, data: bytes | memoryview) -> bytes:
    """The checksum covers the request too, so that no other piece can pass for the requested one."""
    return _CHECKSUM_TAG + xxh3_64_intdigest(data, seed=xxh3_64_intdigest(request)).to_bytes(8, "little")


def encode_response(request: bytes, data: bytes) -> bytes:
    """Encode a ReadStateResponse. protobuf would copy the data three times here, and twice to decode it."""
    return field(_checksum_field(request, data) + _DATA_TAG, data)


def _decode_response(request: bytes, response: bytes) -> memoryview:
    """Return the data that was passed to `encode_response`. Raises MalformedMessage."""
    head = _RESPONSE_HEAD.match(response)
    if head is not None:
        data = memoryview(response)[head.end() :]
        if data and response.startswith(_checksum_field(request, data) + _DATA_TAG + varint(len(data))):
            return data
    raise MalformedMessage("a snapshot piece was corrupted in transit")


@dataclass(frozen=True, slots=True)
class Transfer:
    """The download of one frozen copy."""

    ask: Ask  # calls an RPC of another member
    source: int
    copy_number: int  # the number by which the source identifies its frozen copy
    files: list[SnapshotFile]

    async def run(self, arrival: SnapshotArrival) -> None:
        """Write the files that `arrival` lacks. Raises KvError, MalformedMessage and its errors."""
        missing = [position for position, file in enumerate(self.files) if arrival.offsets[position] < file.size]
        if not missing:
            return
        # The source chooses the size of the pieces, which the first piece of the largest file reveals.
        missing.sort(key=lambda position: -self.files[position].size)
        reads = deque([asyncio.create_task(self._read_with_retries(missing[0], 0))])
        try:
            piece_bytes = len(await self._wait_for(reads[0], missing[0]))
            unrequested = islice(self._pieces(missing, piece_bytes), 1, None)
            for position, offset in self._pieces(missing, piece_bytes):
                data = await self._wait_for(reads[0], position)
                reads.popleft()
                for piece in islice(unrequested, PIECES_AHEAD - len(reads)):
                    reads.append(asyncio.create_task(self._read_with_retries(*piece)))
                if len(data) != min(piece_bytes, self.files[position].size - offset):
                    raise MalformedMessage("received a snapshot piece of the wrong size")
                await arrival.write(position, offset, data)
        finally:
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)

    async def _wait_for(self, read: asyncio.Task[bytes], position: int) -> bytes:
        """Wait for a piece of a file. The source removes a frozen copy that nobody reads, so read a byte meanwhile."""
        while not read.done():
            await asyncio.wait([read], timeout=RENEW_SECONDS)
            if not read.done():
                last_byte = self._request(position, self.files[position].size - 1)
                with suppress(KvError):  # the response queues behind the pieces, and only the request matters
                    await self.ask(self.source, READ_STATE, last_byte, RENEW_SECONDS)
        return read.result()

    def _pieces(self, positions: list[int], piece_bytes: int) -> Iterator[tuple[int, int]]:
        """Yield the file's position and the offset for each piece of these files."""
        for position in positions:
            for offset in range(0, self.files[position].size, piece_bytes):
                yield position, offset

    async def _read_with_retries(self, position: int, offset: int) -> bytes:
        """Bear with a faulty network for a while, since another source would have to send everything again."""
        for _ in range(TRIES - 1):
            try:
                return await self._read(position, offset)
            except MalformedMessage as error:
                log.warning("requesting a piece of a snapshot again", member=f"{self.source:x}", reason=str(error))
            except KvError as error:
                if error != TIMEOUT_CONNECTION_LOST:
                    raise
                await asyncio.sleep(RETRY_SECONDS)
        return await self._read(position, offset)

    def _request(self, position: int, offset: int) -> bytes:
        file_id = self.files[position].sha256
        request = ReadStateRequest(number=self.copy_number, file=position, offset=offset, file_id=file_id)
        return request.SerializeToString()

    async def _read(self, position: int, offset: int) -> bytes:
        raw = self._request(position, offset)
        response = await self.ask(self.source, READ_STATE, raw, READ_SECONDS)
        return cast(bytes, _decode_response(raw, response))  # FolderWriter accepts any buffer
