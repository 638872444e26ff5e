"""Creates a data directory from each kind of source that `kvstore restore` accepts, and shows a progress bar.

    outcome = Restorer(config, "backup.db").restore("backup")

A shipped log has a timeline for each cluster that wrote to it: base backups, and the log entries that follow them.
"""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from kvstore.cli.progress import Progress
from kvstore.cli.restore_source import SourceKind, check_unpacked
from kvstore.operations.backup.complete import bucket
from kvstore.operations.backup.complete.catalog import read_catalog
from kvstore.operations.backup.complete.codec import read_keys
from kvstore.operations.recovery import restore as snapshots
from kvstore.operations.recovery.new_cluster import Meter, backup_source, restore_from
from kvstore.operations.recovery.point_in_time import Target, log_source
from kvstore.operations.recovery.restore import Restored
from kvstore.settings.config import ServerConfig


class Outcome(NamedTuple):
    restored: Restored
    notes: list[str]  # lines for the operator; a warning starts with WARNING


@dataclass(frozen=True, slots=True)
class Restorer:
    config: ServerConfig  # the member whose data directory is created
    path: str  # the source's path or URL
    target: Target = field(default_factory=Target)  # where to stop; by default, at the end of the source
    timeline: str = ""  # chosen automatically if empty
    key_file: Path | None = None
    skip_hash_check: bool = False
    bump_revision: int = 0  # how far above the restored revision the new cluster starts, at least

    def restore(self, kind: SourceKind) -> Outcome:
        """Create the data directory. Raises BackupError, RestoreError, OSError."""
        match kind:
            case "snapshot":
                return self._from_snapshot()
            case "backup":
                return self._from_backup()
            case "data directory":
                return self._from_data_directory()
            case "shipped log":
                return self._from_shipped_log()

    def _from_snapshot(self) -> Outcome:
        with _local_snapshot(self.path) as file:
            check_unpacked(file, self.path)
            total_bytes = snapshots.work_bytes(file, skip_hash_check=self.skip_hash_check)
            with Progress("restore", total_bytes, in_bytes=True) as progress:
                restored = snapshots.restore(
                    self.config,
                    file,
                    skip_hash_check=self.skip_hash_check,
                    bump=self.bump_revision,
                    on_progress=progress.advance,
                )
        return Outcome(restored, notes=[])

    def _from_backup(self) -> Outcome:
        with _progress_meter() as meter:
            source = backup_source(self.path, read_keys(self.key_file), meter)
            restored, notes = restore_from(self.config, source, self.bump_revision)
        return Outcome(restored, notes)

    def _from_data_directory(self) -> Outcome:
        from kvstore.operations.recovery.rescue import directory_source  # imports most of a member, and grpc

        folder = bucket.Bucket(self.path).folder
        assert folder is not None, "a data directory is never in an object store"
        with _progress_meter() as meter:
            source = directory_source(folder, meter, self.target.before_index)
            restored, notes = restore_from(self.config, source, self.bump_revision)
        return Outcome(restored, notes)

    def _from_shipped_log(self) -> Outcome:
        with _progress_meter() as meter:
            encryption_keys = read_keys(self.key_file)
            catalog = read_catalog(self.path)
            timeline = catalog.choose(self.timeline, self.target.time)
            source = log_source(catalog, timeline, self.target, encryption_keys, meter)
            restored, notes = restore_from(self.config, source, self.bump_revision, catalog)
        return Outcome(restored, notes)


@contextmanager
def _local_snapshot(path: str) -> Iterator[Path]:
    """Yield the snapshot as a local file. A URL is downloaded to a temporary one."""
    if "://" not in path:
        yield Path(path)
        return
    with tempfile.TemporaryDirectory(prefix="kvstore-") as folder:
        file = Path(folder) / "snapshot.db"
        bucket.download(path, file)
        yield file


@contextmanager
def _progress_meter() -> Iterator[Meter]:
    """Show a progress bar, and yield the callbacks with which a source sets its total and advances it."""
    with Progress("restore", total=None, in_bytes=True) as progress:
        yield Meter(progress.begin, progress.advance)
