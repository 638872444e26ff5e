"""The retention policy of the history."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TypeAlias, final

from kvstore.client.types import Bytes, to_bytes
from kvstore.pb import history_pb2 as pb

Ages: TypeAlias = dict[bytes, timedelta]


@final
@dataclass(frozen=True, slots=True)
class KeptHistory:
    """A prefix or a topic whose history is never pruned."""

    prefix: bytes  # for a topic, b"kvstore/topics/NAME/"
    from_revision: int  # every change from this revision on is kept; 1 if that is all of them
    size: int  # the bytes of its compacted changes, which no limit applies to


@final
@dataclass(frozen=True, slots=True)
class HistoryRetention:
    """The history's retention policy and current size."""

    size: int | None  # the limit in bytes for compacted changes, or None for no limit
    age: timedelta | None  # the maximum age, or None for no limit
    is_default: bool  # True if no size was set, so that `size` follows the quota
    bytes: int  # the current size of the history
    first_revision: int  # the oldest retained revision
    first_time_ns: int  # Unix time of that revision, or 0 if it is unknown
    disk_bytes: int  # the size of the whole store on the serving member
    disk_full: timedelta | None  # the time until the disk is full at the current growth rate, or None for never
    prefixes: Ages  # the maximum age by each key prefix that the user may read; `size` may prune these keys sooner
    whole_revision: int  # the oldest revision that is retained for all keys
    unread_size: int  # extra bytes allowed for unread messages
    kept: tuple[KeptHistory, ...] = ()  # the kept prefixes and topics that the user may read
    kept_bytes: int = 0  # the size of the compacted changes of all kept prefixes and topics

    @classmethod
    def of(cls, message: pb.HistoryBudgetResponse) -> HistoryRetention:
        policy = message.budget
        return cls(
            size=policy.bytes if policy.HasField("bytes") else None,
            age=timedelta(seconds=policy.age_seconds) if policy.HasField("age_seconds") else None,
            is_default=message.is_default,
            bytes=message.bytes,
            first_revision=message.first_revision,
            first_time_ns=message.first_time,
            disk_bytes=message.disk_bytes,
            disk_full=timedelta(seconds=message.full_seconds) if message.full_seconds else None,
            prefixes={rule.prefix: timedelta(seconds=rule.age_seconds) for rule in policy.prefixes},
            whole_revision=message.whole_revision,
            unread_size=message.unread_bytes,
            kept=tuple(KeptHistory(kept.prefix, kept.from_revision, kept.bytes) for kept in message.kept),
            kept_bytes=message.kept_bytes,
        )


@final
class PolicyChange:
    """The arguments of `Client.set_history_retention`. None leaves a limit as it is, and `math.inf` removes it."""

    def __init__(
        self,
        size: float | None,
        age: timedelta | float | None,
        prefixes: Mapping[str, timedelta] | Mapping[bytes, timedelta],
        remove_prefixes: Iterable[Bytes],
    ) -> None:
        if isinstance(remove_prefixes, str | bytes):
            raise ValueError("remove_prefixes must be a list of prefixes")
        limits = {"bytes": size, "age_seconds": age.total_seconds() if isinstance(age, timedelta) else age}
        self._limits = {field: limit for field, limit in limits.items() if limit is not None}
        self._ages = {to_bytes(prefix): round(own_age.total_seconds()) for prefix, own_age in prefixes.items()}
        self._removed = set(map(to_bytes, remove_prefixes))
        if self._removed & self._ages.keys():
            raise ValueError("a prefix cannot be in both prefixes and remove_prefixes")

    @property
    def is_empty(self) -> bool:
        return not (self._limits or self._ages or self._removed)

    def applied_to(self, current: pb.HistoryBudget, *, has_default_size: bool = False) -> pb.HistoryBudget:
        ages = {rule.prefix: rule.age_seconds for rule in current.prefixes if rule.prefix not in self._removed}
        rules = [pb.PrefixAge(prefix=prefix, age_seconds=age) for prefix, age in (ages | self._ages).items()]
        limits = {field: getattr(current, field) for field in ("bytes", "age_seconds") if current.HasField(field)}
        finite = {field: round(limit) for field, limit in (limits | self._limits).items() if limit != math.inf}
        follows_quota = has_default_size and "bytes" not in self._limits
        return pb.HistoryBudget(prefixes=rules, follows_quota=follows_quota, **finite)
