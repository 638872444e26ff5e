"""Counts the compared operations by RPC, the error texts reached, and the known differences seen."""

from collections import Counter
from typing import Final

from tests.compat.conformance.rpcs import RPCS

# Every error text of etcd's API, mapped to the reason why no comparison can produce it, if there is such a reason.
ERRORS: Final = {
    "key is not provided": "",
    "key not found": "",
    "value is provided": "",
    "lease is provided": "",
    "too many operations in txn request": "",
    "duplicate key given in txn request": "",
    "invalid client api version": "etcd crashes where kvstore returns it (a known difference)",
    "invalid sort option": "only kvstore returns it (a known difference)",
    "given member URLs are invalid": "",
    "request is too large": "",
    "user name is empty": "",
    "role name is empty": "",
    "authentication failed, invalid user ID or password": "",
    "permission not given": "",
    "invalid auth management": "",
    "revision of auth store is old": "",
    "wrong downgrade target version format": "",
    "invalid downgrade target version": "",
    "mvcc: required revision has been compacted": "",
    "mvcc: required revision is a future revision": "",
    "too large lease TTL": "",
    "mvcc: database space exceeded": "",
    "too many requests": "",
    "requested lease not found": "",
    "member not found": "",
    "lease already exists": "",
    "member ID already exist": "",
    "Peer URLs already exists": "",
    "re-configuration failed due to not enough started members": "",
    "can only promote a learner member": "",
    "can only promote a learner member which is in sync with leader": "",
    "too many learner members in cluster": "",
    "cluster ID mismatch": "only members return it to each other, with a different text",
    "root user does not exist": "",
    "root user does not have root role": "",
    "user name already exists": "",
    "user name not found": "",
    "role name already exists": "",
    "role name not found": "",
    "role is not granted to the user": "",
    "permission is not granted to the role": "",
    "authentication is not enabled": "",
    "not leader": "",
    "not capable": "all of etcd's cluster versions have the same features; kvstore returns it (a known difference)",
    "rpc not supported for learner": "",
    "bad leader transferee": "",
    "cluster version not found during downgrade": "",
    "cluster has a downgrade job in progress": "",
    "no inflight downgrade job": "3.5.1 returns it where kvstore succeeds (a known difference)",
    "permission denied": "",
    "invalid auth token": "",
    "corrupt cluster": "",
    "watch canceled": "a caller that has cancelled receives no error",
    "request canceled": "a caller that has cancelled receives no error",
    "context deadline exceeded": "",
    "no leader": "",
    "leader changed": "",
    "server stopped": "",
    "request timed out": "",
    "request timed out, possibly due to previous leader failure": "",
    "request timed out, possibly due to connection lost": "",
    "request timed out, waiting for the applied index took too long": "",
    "unhealthy cluster": "",
}
# Fixed texts that are not in etcd's table of errors.
OTHER_ERRORS: Final = (
    'UNKNOWN: "leader" field must be provided',
    "UNKNOWN: election: no leader",
    "UNKNOWN: election: not leader",
    "UNKNOWN: mutex: session is expired",
    "mvcc: duplicate watch ID provided on the WatchStream",
    "mvcc: watcher range is empty",
    "unknown method",
)
# Texts that a reference server's binary does not contain, so it can never return them (see test_programs.py).
NOT_SAID: Final[dict[str, tuple[str, ...]]] = {
    "3.4.23": (
        *("invalid client api version", "invalid sort option", "permission not given", "cluster ID mismatch"),
        *("wrong downgrade target version format", "invalid downgrade target version", "request canceled"),
        *("cluster version not found during downgrade", "cluster has a downgrade job in progress"),
        "no inflight downgrade job",
    ),
    "3.5.1": (
        *("invalid client api version", "invalid sort option", "revision of auth store is old", "cluster ID mismatch"),
        "request timed out, waiting for the applied index took too long",
    ),
}
# Why an RPC is not sent to a reference server, or why that server never returns a text.
NOT_IN_PROGRAM: Final = "not in an older etcd's binary"
NO_RPC: Final = "etcd 3.4 has no such RPC"
LACKS: Final[dict[str, dict[str, str]]] = {
    reference: dict.fromkeys(texts, NOT_IN_PROGRAM) for reference, texts in NOT_SAID.items()
}
LACKS["3.4.23"].update(dict.fromkeys(("Downgrade", "AuthStatus"), NO_RPC))
PREFIX: Final = "etcdserver: "
CREATES: Final = "Watch create"


class Coverage:
    """The counts for one run against one reference server."""

    def __init__(self) -> None:
        self.calls: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.excused: Counter[str] = Counter()

    @property
    def operations(self) -> int:
        return self.calls.total()

    def count(self, call: str) -> None:
        self.calls[call] += 1

    def see(self, text: str) -> None:
        """Count the error text of a response that passed the comparison. Successful responses are ignored."""
        if text and "\n" not in text:
            bare = text.rpartition(PREFIX)[2] if PREFIX in text else text.partition(": ")[2]  # strip the status code
            self.errors[bare if PREFIX in text or bare in ERRORS else text] += 1

    def calls_of(self, rpc: str) -> int:
        return sum(count for call, count in self.calls.items() if call.partition(" ")[0] == rpc)

    def as_json(self) -> dict[str, dict[str, int]]:
        """Return the counts for the records. Unlisted error texts are left out, as they may have paths or addresses."""
        errors = {text: count for text, count in self.errors.items() if text in ERRORS or text in OTHER_ERRORS}
        return {
            name: dict(sorted(counts.items()))
            for name, counts in (("calls", self.calls), ("errors", errors), ("excused", self.excused))
        }

    def add(self, found: dict[str, dict[str, int]]) -> None:
        self.calls.update(found["calls"])
        self.errors.update(found["errors"])
        self.excused.update(found["excused"])

    def report(self, reference: str) -> str:
        """Return a summary of a few lines for the terminal."""
        lacks = LACKS.get(reference, {})
        calls = ", ".join(f"{name} {count}" for name, count in sorted(self.calls.items()))
        missing = [name for name in RPCS if not self.calls_of(name) and name not in lacks]
        reached = [f"{text} ({self.errors[text]})" for text in ERRORS if self.errors[text]]
        owed = [text for text, reason in ERRORS.items() if not reason and not self.errors[text] and text not in lacks]
        lines = [
            f"compared: {calls}",
            f"RPCs not compared: {', '.join(missing) or 'none'}",
            f"error texts reached: {len(reached)} of {len(ERRORS)}: {'; '.join(reached)}",
            f"error texts not reached: {'; '.join(owed) or 'none'}",
            f"known differences met: {', '.join(f'{name} {count}' for name, count in sorted(self.excused.items()))}",
        ]
        other = sorted(set(self.errors) - set(ERRORS))
        return "\n".join([*lines, f"other texts: {'; '.join(other)}"] if other else lines)
