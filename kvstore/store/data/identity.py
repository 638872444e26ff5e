"""A member's identity, and the file DATA/member.json, which holds it.

`instance` is a random number that is drawn when the directory is created. The cluster learns it through the log, and
peers reject a member that returns with a different one. Such a member has lost its disk, and with it its votes and the
entries that it acknowledged, so it could elect a leader that lacks acknowledged writes (RethinkDB #5289).

`boot` increases at every start and is durable before anything is sent, so (member, boot, sequence) identifies a request
permanently.

member.json says `bootstrapped` once the log and the store hold their first rows durably. Before that, the member has
promised nothing, so both are created again. After that, a missing log or store is corruption.
"""

import json
import secrets
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from kvstore.common.fsync import replace_durably, sync_directory
from kvstore.common.paths import exists
from kvstore.settings.config import ServerConfig
from kvstore.store.data.folders import RECOVERY
from kvstore.store.data.layout import (
    MEMBER_FILE,
    RESTORED_DIRECTORY,
    BootstrapError,
)
from kvstore.store.state.cluster.members import MemberRecord, member_id

FORMAT: Final = 1  # the version of member.json and of the directory's layout
_HEX_FIELDS: Final = ("cluster_id", "member_id", "instance")


@dataclass(frozen=True, slots=True)
class Identity:
    """The content of member.json. Ids have 64 bits and are never 0."""

    format: int
    cluster_id: int
    member_id: int
    name: str
    instance: int
    boot: int
    bootstrapped: bool
    joined: bool = False  # whether the member joined a running cluster


def new_identity(config: ServerConfig, cluster: int, member: int, instance: int) -> Identity:
    return Identity(FORMAT, cluster, member, config.name, instance, boot=0, bootstrapped=False)


def random_instance() -> int:
    return secrets.randbits(63) | 1  # never 0, which stands for a member that has not started


def first_members(config: ServerConfig) -> list[MemberRecord]:
    """The members of --initial-cluster with their ids, in name order."""
    token = config.initial_cluster_token
    return [
        MemberRecord(id=member_id(list(urls), token), name=name, peer_urls=urls)
        for name, urls in config.initial_cluster
    ]


def read_identity(path: Path) -> Identity | None:
    """Read member.json in the data directory `path`, or return None if it is missing. Raises BootstrapError."""
    try:
        text = (path / MEMBER_FILE).read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    try:
        fields = json.loads(text)
        if fields["format"] != FORMAT:
            raise BootstrapError(
                f"data directory {path} has format {fields['format']}, but this version supports {FORMAT}; "
                "run the version that wrote it, or a newer one"
            )
        for name in _HEX_FIELDS:
            fields[name] = int(fields[name], 16)
        return Identity(**fields)
    except (ValueError, KeyError, TypeError) as error:
        raise BootstrapError(
            f"{path / MEMBER_FILE} is corrupt ({error}); restore it from a copy. {RECOVERY}"
        ) from error


def write_identity(path: Path, identity: Identity) -> None:
    """Write member.json atomically and durably."""
    fields = asdict(identity)
    for name in _HEX_FIELDS:
        fields[name] = f"{fields[name]:016x}"
    replace_durably(path / MEMBER_FILE, json.dumps(fields, indent=2))


def adopt_restored(path: Path) -> Identity | None:
    """If a finished restore is waiting in RESTORED_DIRECTORY, move its files up into the data directory.

    The data directory itself is not replaced, because it may be a mount point. member.json is moved last, so the next
    start resumes an interrupted move. Returns the restored identity, or None if nothing was moved.
    """
    restored = path / RESTORED_DIRECTORY
    if not exists(restored / MEMBER_FILE):
        return None
    identity = read_identity(path)
    if identity is not None and identity.bootstrapped:
        return None

    sync_directory(path)
    for source in sorted(restored.iterdir(), key=lambda source: source.name == MEMBER_FILE):
        shutil.rmtree(path / source.name, ignore_errors=True)  # remove the remains of an interrupted bootstrap
        source.replace(path / source.name)
        sync_directory(path)
    restored.rmdir()
    return read_identity(path)


def unused_boot(boot: int) -> int:
    """Return a later boot number for a restored or forced member, which its lost self is unlikely to have had.

    The ids of leases derive from it, so a client could otherwise renew or revoke a stranger's lease.
    """
    return boot + secrets.randbelow(1 << 27)
