"""TableFile: writes sorted rows to an SST file that RocksDB then ingests."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, final

from rocksdict import BlockBasedOptions, DBCompressionType, IngestExternalFileOptions, Options, Rdict, SstFileWriter

from kvstore.store.state.mvcc.slices import in_thread

NAME: Final = "incoming"  # the file's name in the store's directory; RocksDB ignores this file


def remove_table_file(directory: Path) -> None:
    """Unlink the file. Never overwrite it: after a crash it may be a hard link to a file that RocksDB uses."""
    (directory / NAME).unlink(missing_ok=True)


@final
class TableFile:
    """Only one TableFile may exist at a time. On failure, methods raise the error built by `failed`."""

    def __init__(self, directory: Path, table: BlockBasedOptions, failed: Callable[[object], Exception]) -> None:
        self._path = directory / NAME
        self._failed = failed
        options = Options(raw_mode=True)
        options.set_block_based_table_factory(table)
        options.set_compression_type(DBCompressionType.none())  # as in the first levels of the database
        self._writer = SstFileWriter(options)
        try:
            remove_table_file(directory)
            self._writer.open(str(self._path))
        except Exception as error:  # rocksdict raises plain Exceptions
            raise failed(error) from error

    def add(self, rows: list[bytes], values: list[bytes]) -> None:
        """Add rows, which must be in order and after all earlier ones."""
        writer = self._writer
        try:
            for row, value in zip(rows, values, strict=True):
                writer[row] = value
        except Exception as error:
            raise self._failed(error) from error

    async def finish(self) -> None:
        try:
            await in_thread(self._sync)  # sync first, or RocksDB would hold the GIL during a long fsync
            self._writer.finish()
        except Exception as error:
            raise self._failed(error) from error

    def _sync(self) -> None:
        with self._path.open("rb") as file:
            os.fsync(file.fileno())

    def move_into(self, db: Rdict) -> None:
        """Add the finished file to the database, durably and in one step."""
        options = IngestExternalFileOptions()
        options.set_move_files(True)
        try:
            db.ingest_external_file([str(self._path)], options)
        except Exception as error:
            raise self._failed(error) from error
