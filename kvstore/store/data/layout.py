"""The files of a member's data directory, and the lock that gives it to one process at a time.

    DATA/LOCK          flock: one process at a time
    DATA/member.json   the member's identity: format, cluster, member, name, instance, boot
    DATA/log/          the Raft log, term and vote (raft/storage)
    DATA/CURRENT       which state-INDEX/ is the store (kvstore/store/state/mvcc; folders.py)
    DATA/confirmed     the index of the last installed snapshot whose data was found correct (witnesses.py)
    DATA/lost-entries  the member has lost acknowledged entries and must not start again (rollback.py)
    DATA/restored/     a complete directory that was restored into this one, and is moved up (restore.py)
    DATA/oidc-keys.json, DATA/oidc-second-keys.json
                       the public keys that each OIDC issuer last published (store/access/issuer.py)
    DATA/forced        empty; the last start had --force-new-cluster (recovery/force.py)
    DATA/full-store    the members whose NOSPACE alarms this one disarms once there is room (space/quota.py)
    DATA/shipping-lag  since when the shipped log lags, while it does (recovery/progress.py)
    DATA/bootstrap-with-features
                       empty; this release bootstrapped or restored the directory, so the cluster's first entry may set
                       the feature level (store/levels/first_level.py)

Every refusal to start is a BootstrapError with a one-line message that says what to do.
"""

import fcntl
import os
from pathlib import Path
from typing import Final

MEMBER_FILE: Final = "member.json"
LOCK_FILE: Final = "LOCK"
LOG_DIRECTORY: Final = "log"
LOST_ENTRIES_FILE: Final = "lost-entries"
CONFIRMED_FILE: Final = "confirmed"
FORCED_FILE: Final = "forced"
FULL_STORE_FILE: Final = "full-store"
LAG_FILE: Final = "shipping-lag"
RESTORED_DIRECTORY: Final = "restored"
PART: Final = ".part"  # the suffix of a file or directory that is still being written
# This flag is a separate file, because older releases reject unknown fields in member.json.
FEATURES_FILE: Final = "bootstrap-with-features"


class BootstrapError(Exception):
    """This process must not use this directory. The text says why and what to do."""


def describe_problem(path: Path, problem: str) -> str:
    return f"data directory {path} cannot be used: {problem}"


def describe_os_error(path: Path, error: OSError) -> str:
    advice = "check its path, owner, mode and free space; give another --data-dir only to a member that has no data yet"
    return describe_problem(path, f"{error.strerror or error}; {advice}")


def take_lock(path: Path) -> int:
    """Create the directory if necessary, lock it, and return the lock's file descriptor. Raises BootstrapError."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise BootstrapError(describe_os_error(path, error)) from error
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        # The file holds the process id of the lock's owner, which is written below.
        owner = os.pread(lock, 32, 0).decode(errors="replace").strip()
        os.close(lock)
        pid_note = f" (pid {owner})" if owner else ""
        raise BootstrapError(
            f"data directory {path} is in use by another process{pid_note}; "
            "stop that process first, or if this is another member, give it a --data-dir of its own"
        ) from None
    os.ftruncate(lock, 0)
    os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    return lock
