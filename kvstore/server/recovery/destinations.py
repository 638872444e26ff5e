"""Opens the places to which a member writes its backups and ships its log.

    settings                        main         local
    --backup-url                    the URL      the URL
    --backup-dir                    the folder   the folder
    --backup-url and --backup-dir   the URL      the folder, which only holds copies

A URL may name a folder too. A folder may be on a network share, which leaves an empty mount point when it is missing.
So each folder has an `Identity`, which recognises the real folder before it is used.
"""

from typing import final

from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.identity import Identity, has_notes
from kvstore.mvcc import schema
from kvstore.server.replica import Replica


@final
class Destinations:
    def __init__(self, replica: Replica) -> None:
        config = replica.config
        self.main: Bucket | None = None  # None if neither setting is given
        self.main_identity: Identity | None = None  # set if `main` is a folder
        location = config.backup_url or config.backup_dir
        if location:
            self.main = Bucket(location)
            folder = self.main.folder
            if folder is not None:
                identity = Identity(folder, config.data_dir, may_be_used=_may_have_used_folder(replica))
                self.main = Bucket(location, identity.check)
                self.main_identity = identity

        self.local: Bucket | None = self.main
        self.local_identity: Identity | None = None  # set if `local` differs from `main`
        if config.backup_url and config.backup_dir:
            # The folder for copies may be a temporary one. So this bucket uses `refresh`, which only records a problem
            # with the folder, instead of `check`, which would raise an error.
            self.local_identity = Identity(config.backup_dir, config.data_dir)
            self.local = Bucket(config.backup_dir, self.local_identity.refresh)

    @property
    def main_problem(self) -> str:
        """Why the main folder is not to be trusted, and what to do, or "" if all is well."""
        return "" if self.main_identity is None else self.main_identity.problem

    @property
    def local_problem(self) -> str:
        """Like `main_problem`, for the folder of copies."""
        return "" if self.local_identity is None else self.local_identity.problem

    @property
    def is_main_unconfirmed(self) -> bool:
        return self.main_identity is not None and self.main_identity.is_unconfirmed


def _may_have_used_folder(replica: Replica) -> bool:
    """Whether the cluster may have shipped to the main folder although this member has no record of that.

    That is so at the first start after a restore, or after an upgrade from a release that kept no such records.
    """
    config = replica.config
    if not replica.cluster.timeline():  # this cluster has not shipped yet, but its predecessor may have
        is_restored = bool(replica.cluster.lineage())
        return is_restored and bool(config.backup_url)  # a restored member's --backup-dir is often on a new machine
    if not config.backup_log_retention:  # shipping is off
        return False
    is_upgraded = replica.store.feature_level < schema.LEVEL_TASK_INDEX
    return is_upgraded and not has_notes(config.data_dir)
