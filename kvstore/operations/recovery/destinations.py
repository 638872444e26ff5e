"""Opens the places to which a member writes its backups and ships its log.

The log is shipped to `main`. The backup job writes each backup to `first_copy`, and then uploads it to `main`.

    settings                        main         first_copy
    --backup-url                    the URL      the URL
    --backup-dir                    the folder   the folder
    --backup-url and --backup-dir   the URL      the folder

A URL may name a folder too. A folder may be on a network share, which leaves an empty mount point when it is missing.
So each folder has an `Identity`: a marker file in the folder, of which the member keeps a note in its data directory.
"""

from pathlib import Path
from typing import NamedTuple

from kvstore.common import levels
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.identity import Identity, has_notes
from kvstore.store.replica import Replica


class Destination(NamedTuple):
    bucket: Bucket | None = None  # None if neither setting is given
    identity: Identity | None = None  # None unless the bucket is a folder

    @property
    def problem(self) -> str:
        """Why the folder is not to be trusted, and what to do, or "" if all is well."""
        return "" if self.identity is None else self.identity.problem

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the folder lacked the cluster's earlier backups, and so may be only a mount point."""
        return self.identity is not None and self.identity.is_unconfirmed


class Destinations(NamedTuple):
    main: Destination
    first_copy: Destination  # the same object as `main`, unless both settings are given


def open_destinations(replica: Replica) -> Destinations:
    config = replica.config
    main = _open_main(replica)
    if config.backup_url and config.backup_dir:
        return Destinations(main, first_copy=_open_folder_for_copies(config.backup_dir, config.data_dir))
    return Destinations(main, first_copy=main)


def _open_main(replica: Replica) -> Destination:
    config = replica.config
    location = config.backup_url or config.backup_dir
    if not location:
        return Destination()
    bucket = Bucket(location)
    if bucket.folder is None:  # an object store
        return Destination(bucket)

    may_have_been_used = _may_have_used_folder(replica)
    identity = Identity(bucket.folder, config.data_dir, may_be_used=may_have_been_used)
    # A folder gets a bucket that checks the marker file before and after each request.
    return Destination(Bucket(location, identity.check), identity)


def _open_folder_for_copies(folder: Path, data_dir: Path) -> Destination:
    identity = Identity(folder, data_dir)
    # This folder may be a temporary one. So `refresh` only records a problem, where `check` would raise an error.
    return Destination(Bucket(folder, identity.refresh), identity)


def _may_have_used_folder(replica: Replica) -> bool:
    """Whether the cluster may have shipped to the main folder although this member has no note of that.

    That is so at the first start after a restore, or after an upgrade from a release that kept no such notes.
    """
    shipped_log_name = replica.cluster.timeline()  # "" in a new or newly restored cluster
    if shipped_log_name:
        return _may_have_shipped_before_upgrade(replica)
    return _may_have_shipped_before_restore(replica)


def _may_have_shipped_before_restore(replica: Replica) -> bool:
    """Only --backup-url counts, because a restored member's --backup-dir is often on a new machine."""
    predecessor_clusters = replica.cluster.lineage()
    return bool(predecessor_clusters and replica.config.backup_url)


def _may_have_shipped_before_upgrade(replica: Replica) -> bool:
    config = replica.config
    if not config.backup_log_retention:  # shipping is off
        return False
    # This runs before the log is replayed, and so before this member raises the level.
    is_from_old_release = replica.store.feature_level < levels.TASK_INDEX
    return is_from_old_release and not has_notes(config.data_dir)
