"""A member's directory: `identity.json`, the `log` folder, and the `state` file of its latest save point.

A member that began from a backup also has the file `origin`, with that backup's checksum.

The node ID is random and exists only here. A member that has lost its directory is therefore a different node, and
cannot vote a second time or deny entries that it has acknowledged.
"""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, final

from raft.core.membership import decode_configuration
from raft.core.ports import Loaded, Rng
from raft.errors import ConfigError, Corrupt, LostEntries, UnknownFormat
from raft.member.backup import Backup
from raft.storage.file_system import FileSystem
from raft.storage.segmented import SegmentedStorage
from raft.storage.small_files import read_file, replace_file
from raft.types import NO_NODE, Configuration, Entry, HardState, NodeId

FORMAT: Final = 1
# Terms are fencing tokens, and the old cluster may have held further elections after a backup.
TERMS_SKIPPED: Final = 1_000_000
_ADVICE: Final = "call remove({!r}) at another member, then `join` with an empty directory"


@dataclass
class Identity:
    address: str
    node_id: NodeId
    cluster_id: int = 0  # 0 until the member has bootstrapped or discovered a cluster
    starts: int = 0
    has_lost_entries: bool = False
    format: int = FORMAT


@final
class Directory:
    def __init__(
        self, path: Path, address: str, files: FileSystem, rng: Rng, segment_bytes: int, backup: Backup | None = None
    ) -> None:
        """Lock and check the directory. Raises StorageError, LostEntries, ConfigError."""
        self.path = path
        self.files = files
        self.advice = _ADVICE.format(address)
        files.make_directory(path)
        self.log = SegmentedStorage(path / "log", segment_bytes=segment_bytes, file_system=files)
        try:
            self.loaded = self.log.load()
            self.identity = self._read_identity() or Identity(address, rng.below(2**63 - 1) + 1)
            self._check(address)
            self.origin = self._read_origin(backup)
            self._first_term = backup.term + TERMS_SKIPPED if backup else 1
            if not self.identity.cluster_id and self.loaded.hard_state.term and "state" in files.names(path):
                files.unlink(path / "state")  # a crash has interrupted the beginning of a cluster
            self.identity.starts += 1
            self.save_identity()
        except BaseException:
            self.log.close()
            raise
        # The random low bits tell this process apart from another that was started from a copy of the directory.
        self.session = self.identity.starts << 32 | rng.below(2**32)

    def _read_identity(self) -> Identity | None:
        path = self.path / "identity.json"
        data = read_file(self.files, path)
        if data is None and self.loaded.hard_state.term:
            raise Corrupt(f"{path} is missing, so this directory is another program's, or it is corrupt: {self.advice}")
        try:
            if data is not None and (found := json.loads(data)["format"]) != FORMAT:
                raise UnknownFormat(f"{path} has format {found}; this version knows {FORMAT}")
            return None if data is None else Identity(**json.loads(data))
        except (ValueError, KeyError, TypeError) as error:
            raise Corrupt(f"{path} is corrupt ({error!r}): {self.advice}") from error

    def _read_origin(self, backup: Backup | None) -> str:
        """Return the checksum of the backup from which this member has begun or will begin, or an empty string."""
        if not self.identity.cluster_id:
            return backup.checksum if backup else ""
        origin = (read_file(self.files, self.path / "origin") or b"").decode(errors="replace")
        if backup and backup.checksum != origin:
            raise ConfigError(f"{self.path} did not begin from this `backup`; omit `backup` to restart the member")
        return origin

    def _check(self, address: str) -> None:
        identity = self.identity
        if identity.has_lost_entries or (identity.cluster_id and not self.loaded.hard_state.term):
            raise LostEntries(f"{self.path} lacks entries that this member has acknowledged: {self.advice}")
        if identity.cluster_id and identity.address != address:
            changes = self.loaded.configuration_entries
            configuration = decode_configuration(changes[-1].data)[0] if changes else self.loaded.configuration
            if [*configuration.members()] != [identity.node_id]:  # other members would look for it at the old address
                raise ConfigError(
                    f"{self.path} belongs to the member at {identity.address}, not to {address}; "
                    f"to move it, {_ADVICE.format(identity.address)}. If all addresses have changed, "
                    "keep the directory: start it with the old address and `listen`, and call backup(stale=True)"
                )
        identity.address = address

    def save_identity(self) -> None:
        replace_file(self.files, self.path / "identity.json", [json.dumps(asdict(self.identity)).encode()])

    def begin_log(self, first: Entry | None) -> None:
        """Start the log after the cluster's first entry, or empty. It counts once the identity has a cluster ID."""
        index = first.index if first else 0
        configuration, context = decode_configuration(first.data) if first else (Configuration(()), b"")
        self.loaded = Loaded(HardState(self._first_term, NO_NODE, index), configuration, [], context)
        self.log.reset(index, first.term if first else 0, configuration, context)
        self.log.save(self.loaded.hard_state, [], True)
        if self.origin or "origin" in self.files.names(self.path):
            replace_file(self.files, self.path / "origin", [self.origin.encode()])
