"""The rows of the wide benchmark. They are chosen by what users do, and run in this order within their stage."""

import re
from dataclasses import dataclass, replace
from typing import Final

KEYS: Final = 100_000
MEGABYTE: Final = 1_000_000
# Each stage has new clusters. The rows that write have their own, since a faster system writes more in its turns.
STAGES: Final = ("reads", "writes", "users")


@dataclass(frozen=True)
class Row:
    interface: str  # go, json, kvctl, client or sync
    operation: str
    what: str  # {} stands for the size
    size: int = 0  # the row also runs at a tenth of it
    variant: str = ""
    callers: int = 1
    stage: str = "reads"
    has_peer: bool = True
    is_whole: bool = False  # the size is that of the whole store

    @property
    def family(self) -> str:
        """The name without the size."""
        user = "user" if self.stage == "users" else ""
        callers = f"x{self.callers}" if self.callers > 1 else ""
        return "-".join(filter(None, [self.interface, user, self.operation, self.variant, callers]))

    @property
    def name(self) -> str:
        return f"{self.family}-{self.size}" if self.size else self.family

    @property
    def title(self) -> str:
        return self.what.format(f"{self.size:,}") + (f", {self.callers} callers" if self.callers > 1 else "")

    def at_both_sizes(self, keys: int) -> list[Row]:
        """Return the row at each of its sizes, of which a number of keys is at most that of the store."""
        large = self.size if self.size == MEGABYTE else min(self.size, keys)
        return [replace(self, size=large // 10), replace(self, size=large)] if large else [self]


def _staged(stage: str, *rows: Row) -> list[Row]:
    return [replace(row, stage=stage) for row in rows]


def _whole(interface: str, operation: str, what: str, variant: str = "", *, has_peer: bool = True) -> Row:
    return Row(interface, operation, what, KEYS, variant, has_peer=has_peer, is_whole=True)


def _python(interface: str) -> list[Row]:
    return [
        Row(interface, "get", "get"),
        Row(interface, "get", "get", callers=10),
        Row(interface, "range", "prefix of {} keys", 100),
        Row(interface, "range", "prefix of {} keys", KEYS),
        Row(interface, "keys", "prefix of {} keys, keys only", 10_000),
        *_staged(
            "writes",
            Row(interface, "put", "put"),
            Row(interface, "put", "put", callers=10),
            Row(interface, "value", "put and get of {} bytes", MEGABYTE),
            Row(interface, "swap", "compare-and-swap"),
            Row(interface, "txn-puts", "transaction of {} puts", 100),
            Row(interface, "watch", "put until its event"),
            Row(interface, "lease", "lease granted and revoked"),
            Row(interface, "lock", "lock and unlock"),
        ),
    ]


START: Final = Row("kvctl", "get", "get")  # its time is taken as that of a process's start

ROWS: Final = [
    Row("go", "get", "get"),
    Row("go", "get", "get", callers=50),
    Row("go", "get", "serializable get", variant="serializable", callers=50),
    Row("go", "get", "get at a follower", variant="follower", callers=10),
    Row("go", "get", "get at a past revision", variant="past", callers=50),
    Row("go", "range", "prefix of {} keys", 100),
    Row("go", "range", "prefix of {} keys", KEYS),
    Row("go", "range", "prefix of {} keys", 1000, callers=10),
    Row("go", "range", "prefix of {} keys, past revision", 100, "past"),
    Row("go", "range", "prefix of {} keys, past revision", KEYS, "past"),
    Row("go", "range", "prefix of {} keys, keys only", KEYS, "keys"),
    Row("go", "pages", "{} keys in pages of a tenth of the store", KEYS),
    Row("go", "pages", "{} keys in pages of a tenth of the store, past revision", KEYS, "past"),
    Row("go", "count", "count of {} keys", KEYS),
    Row("go", "count", "the first 10 of {} keys", KEYS, "limit"),
    Row("go", "newest", "{} keys filtered by revision", 10_000),
    Row("go", "newest", "{} keys sorted by revision, with a limit", 10_000, "sorted"),
    Row("go", "txn-gets", "transaction of {} gets", 100),
    Row("go", "status", "status, on a new connection"),
    Row("go", "members", "member list"),
    _whole("go", "replay", "watch from the first revision of {} keys"),
    _whole("go", "replay", "watch from the first revision of {} keys, with previous values", "previous"),
    _whole("go", "snapshot", "snapshot of {} keys"),
    Row("json", "get", "get"),
    Row("json", "get", "get", callers=10),
    Row("json", "range", "prefix of {} keys", 10_000),
    Row("json", "metrics", "GET /metrics"),
    Row("json", "health", "GET /health"),
    *_python("client"),
    *_python("sync"),
    Row("client", "replay", "watch from the first revision of {} keys", 10_000),
    Row("client", "history", "history of {} keys", 10_000, has_peer=False),
    Row("client", "view", "live view of {} keys, opened", 10_000, has_peer=False),
    START,
    Row("kvctl", "version", "version"),
    Row("kvctl", "health", "endpoint health"),
    Row("kvctl", "script", "Python: import and one get"),
    Row("kvctl", "range", "get --prefix, {} keys", 10_000),
    Row("kvctl", "range", "get --prefix -w fields, {} keys", 10_000, "fields"),
    Row("kvctl", "range", "get --prefix -w json, {} keys", KEYS, "json"),
    Row("kvctl", "history-state", "history state of {} keys (etcdctl get --rev)", KEYS),
    Row("kvctl", "export", "export of {} keys (etcdctl get -w json)", KEYS),
    Row("kvctl", "history-log", "history log of {} keys", KEYS, has_peer=False),
    Row("kvctl", "history-diff", "history diff of {} keys, of which a tenth differ", 10_000, has_peer=False),
    Row("kvctl", "ls", "ls of {} keys", 10_000, has_peer=False),
    _whole("kvctl", "du", "du of {} keys", has_peer=False),
    Row("kvctl", "diff", "diff of {} keys, of which a tenth differ", 10_000, has_peer=False),
    _whole("kvctl", "save", "snapshot save of {} keys", "snapshot"),
    _whole("kvctl", "save", "backup create of {} keys (snapshot save)", "backup"),
    _whole("kvctl", "restore", "restore of a snapshot of {} keys", "snapshot"),
    _whole("kvctl", "restore", "restore of a backup of {} keys (of a snapshot)", "backup"),
    # These two write a little, and the second compacts the past away.
    _whole("go", "hashkv", "hashkv of {} keys"),
    _whole("go", "defrag", "defrag of {} keys"),
    *_staged(
        "writes",
        Row("go", "put", "put"),
        Row("go", "put", "put", callers=50),
        Row("go", "put", "put at a follower", variant="follower", callers=10),
        Row("go", "put", "put with a lease", variant="lease", callers=10),
        Row("go", "put-value", "put of {} bytes", MEGABYTE),
        Row("go", "get-value", "get of {} bytes", MEGABYTE),
        Row("go", "delete", "delete"),
        Row("go", "delete", "delete of a range of {}", 100),
        Row("go", "delete", "delete of a range of {}, with previous values", 1000, "previous"),
        Row("go", "swap", "increment by compare-and-swap", callers=5),
        Row("go", "txn-puts", "transaction of {} puts", 100),
        Row("go", "txn-puts", "transaction of {} compares and puts", 100, "compared"),
        Row("go", "txn-range", "transaction that compares and reads {} keys, and writes", 1000),
        Row("go", "watch", "put until its event"),
        Row("go", "watch", "put until {} watchers have its event", 1000),
        Row("go", "watch-create", "watch created and cancelled", callers=10),
        Row("go", "watch-burst", "{} puts until their events, with previous values", 1000, "previous"),
        Row("go", "grant", "lease granted and revoked", callers=10),
        Row("go", "keep-alive", "keep-alive, on a new stream", callers=10),
        Row("go", "time-to-live", "lease time-to-live", callers=10),
        Row("go", "time-to-live", "lease time-to-live with its {} keys", 1000),
        Row("go", "revoke", "revocation of a lease with {} keys", 1000),
        Row("go", "lock", "lock and unlock"),
        Row("go", "lock", "lock and unlock", callers=10),
        Row("go", "election", "campaign, proclaim and resign"),
        Row("json", "put", "put"),
        Row("json", "put", "put", callers=10),
        Row("json", "put-value", "put of {} bytes", MEGABYTE),
        Row("json", "get-value", "get of {} bytes", MEGABYTE),
        Row("json", "txn-puts", "transaction of {} puts", 100),
        Row("json", "watch", "put until {} watchers have its event", 100),
        Row("json", "keep-alive", "keep-alive", callers=10),
        Row("json", "lock", "lock and unlock"),
        Row("client", "increment", "increment", callers=10, has_peer=False),
        Row("client", "view-change", "put until a live view of {} keys has it", 10_000, has_peer=False),
        Row("kvctl", "put", "put"),
        Row("kvctl", "lock", "lock around a command"),
        Row("kvctl", "import", "import of {} keys", 10_000, has_peer=False),
        Row("kvctl", "apply", "apply of {} keys, of which a tenth differ", 10_000, has_peer=False),
        Row("kvctl", "history-restore", "history restore of {} keys", 10_000, has_peer=False),
        Row("go", "compact", "compaction of {} overwritten values", 10_000),
    ),
    *_staged(
        "users",
        Row("go", "login", "login"),
        Row("go", "get", "get, with TLS and a user", callers=50),
        Row("go", "range", "prefix of {} keys, with TLS and a user", 10_000),
        Row("go", "put", "put, with TLS and a user", callers=50),
        Row("go", "role", "role added, granted a permission, read and deleted"),
    ),
]


def chosen(pattern: str, keys: int) -> list[Row]:
    """Return the rows, at each size, in whose names the regular expression is found."""
    sized = {one.name: one for row in ROWS for one in row.at_both_sizes(keys)}
    rows = [row for name, row in sized.items() if re.search(pattern, name)]
    if START not in rows and any(row.interface == START.interface and row.size for row in rows):
        rows.insert(0, START)
    return rows
