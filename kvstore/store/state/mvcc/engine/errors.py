"""The errors of a store that cannot be used."""

from pathlib import Path


class StoreError(Exception):
    """The store cannot be used. The message says what to do.

    StoreError               reading or writing failed
     +- UnknownStoreFormat   written by a newer version, or not by kvstore
     +- StoreInUse           another process has it open
     +- StoreCorrupt         RocksDB refuses it, or a row is invalid
    """


class UnknownStoreFormat(StoreError):
    pass


class StoreInUse(StoreError):
    pass


class StoreCorrupt(StoreError):
    pass


def corrupt_store(path: Path | str, what: object) -> StoreCorrupt:
    return StoreCorrupt(
        f"the store in {path} is corrupt ({what}). Start this member with --repair-from-peers: it copies the state of "
        "another member and keeps its log. If it is the only member, move its data directory away, keep it, and "
        "restore a backup (docs/operations/disaster-recovery.md)"
    )


def read_error(path: Path, what: object) -> StoreError:
    """Classify a read error. After an I/O error the store may be intact, so do not advise discarding it."""
    text = str(what)
    if not text.startswith("IO error") or "No such file" in text:  # a missing file counts as corruption
        return corrupt_store(path, text)
    return StoreError(
        f"cannot read the store in {path} ({text}): check the disk, its mount and its permissions, "
        "then start this member again"
    )
