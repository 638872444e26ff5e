"""Restore: creates the data directory of a member of a new cluster from a snapshot file.

Each member of the new cluster is restored from the same file, with the same --initial-cluster and token. So all members
begin with the same state, as if it were the snapshot of an entry that they all have
(kvstore/operations/backup/etcd/load.py), and their logs begin after that entry. Their IDs are those that a new cluster
with these settings would have. All other sources of a restore are in kvstore/operations/recovery/.

The directory is created under a temporary name and renamed when it is complete and durable. If the process exits
earlier, no member can mistake the remains for a data directory, and the next attempt removes them.
"""

import asyncio
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.common.fsync import sync_directory
from kvstore.common.headroom import free_disk_bytes
from kvstore.common.paths import exists, is_dir
from kvstore.operations.backup.etcd import file, load
from kvstore.operations.backup.etcd.bbolt.reader import BboltError
from kvstore.operations.backup.etcd.file import OnProgress, SnapshotFileError
from kvstore.queues.state.tasks.totals import bump_tokens
from kvstore.settings.config import ServerConfig
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.identity import (
    adopt_restored,
    first_members,
    new_identity,
    random_instance,
    unused_boot,
    write_identity,
)
from kvstore.store.data.layout import (
    FEATURES_FILE,
    LOCK_FILE,
    LOG_DIRECTORY,
    PART,
    RESTORED_DIRECTORY,
    BootstrapError,
    take_lock,
)
from kvstore.store.state.cluster.members import ClusterTable, MemberRecord, cluster_id
from kvstore.store.state.mvcc.store import MvccStore, StoreError
from kvstore.store.state.mvcc.ttls import deadline_keys, deadline_row
from raft.errors import RaftError
from raft.storage.segmented import SegmentedStorage
from raft.types import Configuration

ROOM_BYTES: Final = 64 << 20  # disk space that must stay free after the restore
_ROWS_PER_READ: Final = 64
# Two warnings for the operator, about numbers that the restored cluster will issue a second time.
REPEATS: Final = (
    "revisions after {revision} will be used again. If clients have seen later ones, their watches and subscriptions "
    "will skip events, and fencing tokens will repeat"
)
TOKENS_REPEAT: Final = (
    "below feature level 7, the fencing tokens of tasks are not bumped, so those of lost attempts will repeat; "
    "restart all workers"
)
# A data directory that contains only these names still counts as empty.
_LEFTOVERS: Final = frozenset({"lost+found", RESTORED_DIRECTORY + PART, LOCK_FILE})


class RestoreError(Exception):
    """Nothing was restored. The text is one line that says why and what to do."""


@dataclass(frozen=True, slots=True)
class Restored:
    cluster_id: int
    member_id: int
    loaded: load.Loaded
    # True if the revision was bumped, but the fencing tokens of tasks could not be bumped with it.
    repeats_tokens: bool = False
    # Remarks about the restored snapshot, which are shown to the operator.
    notes: tuple[str, ...] = ()


class _BuiltStore(NamedTuple):
    loaded: load.Loaded  # a summary of what the snapshot file held
    has_bumped_tokens: bool
    notes: tuple[str, ...]


# Restoring a snapshot file


def restore(
    config: ServerConfig,
    path: Path,
    *,
    skip_hash_check: bool = False,
    bump: int = 0,
    on_progress: OnProgress = lambda _: None,
) -> Restored:
    """Create config.data_dir from the file at `path`. Blocks. Raises RestoreError.

    bump: raises the revision by this number and compacts all older ones. A client that resumes from a revision of the
    old cluster then gets an error, instead of silently missing changes (etcd #16028).
    on_progress: called with the size of each read; the sizes add up to `work_bytes(path)`.
    """
    with new_directory(config.data_dir) as staging_dir:
        try:
            if not skip_hash_check:
                file.verify(path, on_progress)
            _check_room(config.data_dir, staging_dir, file.database_bytes(path))
            members = first_members(config)
            folder = StateFolders(staging_dir).state(load.INDEX)
            built = _build_store(folder, members, path, bump, on_progress)
        except BboltError as error:
            raise RestoreError(str(file.unusable(path, error))) from error
        cluster = cluster_id([member.id for member in members])
        own_id = complete_directory(config, staging_dir, cluster, load.INDEX, load.TERM)
    return Restored(cluster, own_id, built.loaded, repeats_tokens=not built.has_bumped_tokens, notes=built.notes)


def work_bytes(path: Path, *, skip_hash_check: bool) -> int:
    """Estimate the total number of bytes that will be reported to `on_progress`. Raises OSError."""
    passes = 1 if skip_hash_check else 2  # the hash check reads the file once more
    return path.stat().st_size * passes


def _check_room(target: Path, staging_dir: Path, needed: int) -> None:
    """Check that the disk has room for the store.

    The store is about as large as the snapshot file: it keeps small values twice, but is compressed.
    """
    free = free_disk_bytes(staging_dir)
    if free < needed + ROOM_BYTES:
        raise RestoreError(
            f"{target} needs about {needed} bytes of disk, {free} are free; free up space, or use another disk"
        )


def _build_store(
    folder: Path, members: list[MemberRecord], path: Path, bump: int, on_progress: OnProgress
) -> _BuiltStore:
    """Load the snapshot file at `path` into a new store in `folder`."""
    with file.open_database(path) as reader, closing(MvccStore.open(folder)) as store:
        ClusterTable(store).bootstrap(members)
        loaded = load.load(reader, store, bump, on_progress)
        has_bumped_tokens = bump_tokens(store, bump)
        asyncio.run(store.flush())
        return _BuiltStore(loaded, has_bumped_tokens, tuple(expiry_notes(store)))


def expiry_notes(store: MvccStore) -> list[str]:
    """Return a note for the operator if the TTL of a restored key has passed."""
    now = time.time_ns()
    scan = store.scan(deadline_row(0), deadline_row(now))
    while rows := scan.keys(_ROWS_PER_READ):
        for key in deadline_keys(rows):
            # A deadline's row may outlive its TTL, so check the key itself.
            kv = store.get_latest(key)
            if kv and store.deadline_of(key, kv) < now:
                return ["the TTLs of some restored keys have passed, so these keys expire when the cluster starts"]
    return []


# Creating the directory. The restores from other sources use these steps too.


@contextmanager
def new_directory(target: Path) -> Iterator[Path]:
    """Yield an empty directory. It becomes `target` if the `with` block succeeds, and is removed if the block fails.

    Raises RestoreError. File errors inside the block are converted to RestoreError too.
    """
    # An existing directory may be a mount point, a link or the working directory, so fill it instead of replacing it.
    finished = target / RESTORED_DIRECTORY if is_dir(target) else target
    staging_dir = Path(f"{finished}{PART}")
    with _as_restore_errors(target):
        _check_target(target)
        lock = take_lock(staging_dir)
        try:
            _remove_leftovers(staging_dir)
            yield staging_dir
            (staging_dir / LOCK_FILE).unlink()
            sync_directory(staging_dir)
            staging_dir.rename(finished)
            sync_directory(finished.parent)
            adopt_restored(target)  # if the result is inside `target`, this moves its files up
        except BaseException:
            shutil.rmtree(staging_dir, ignore_errors=True)
            raise
        finally:
            os.close(lock)


@contextmanager
def _as_restore_errors(target: Path) -> Iterator[None]:
    try:
        yield
    except (BootstrapError, SnapshotFileError, StoreError, RaftError) as error:
        raise RestoreError(str(error)) from error
    except OSError as error:
        raise RestoreError(f"{error.filename or target}: {error.strerror or error}") from error


def _check_target(target: Path) -> None:
    if exists(target) and not _is_empty_directory(target):
        raise RestoreError(f"{target} already exists; give another --data-dir, or move it away")
    if exists(target / LOCK_FILE):
        # A failed start leaves the lock file behind, so test the lock itself. This fails if a member holds it.
        os.close(take_lock(target))
    target.parent.mkdir(parents=True, exist_ok=True)


def _is_empty_directory(path: Path) -> bool:
    return is_dir(path) and _LEFTOVERS.issuperset(os.listdir(path))


def _remove_leftovers(staging_dir: Path) -> None:
    """Remove what an interrupted attempt has left."""
    for path in staging_dir.iterdir():
        if is_dir(path):
            shutil.rmtree(path)
        elif path.name != LOCK_FILE:
            path.unlink()


def complete_directory(config: ServerConfig, staging_dir: Path, cluster: int, index: int, term: int) -> int:
    """Add a log and an identity to a directory whose state is at entry `index` of `term`. Return the member's ID."""
    members = first_members(config)
    own_id = next(member.id for member in members if member.name == config.name)
    StateFolders(staging_dir).switch_to(index)

    storage = SegmentedStorage(staging_dir / LOG_DIRECTORY, segment_bytes=config.log_segment_bytes)
    try:
        storage.load()  # creates the empty log
        storage.reset(index, term, Configuration(tuple(member.id for member in members)))
    finally:
        storage.close()

    (staging_dir / FEATURES_FILE).touch()
    identity = new_identity(config, cluster, own_id, random_instance())
    write_identity(staging_dir, replace(identity, bootstrapped=True, boot=unused_boot(identity.boot)))
    return own_id
