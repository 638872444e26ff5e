"""The allowed differences when members fail. This table extends differential/known.py."""

from collections.abc import Callable
from typing import Final

from tests.compat.conformance.differential.known import OLD, Known, Seen
from tests.compat.conformance.differential.sides import is_late

LEARNER: Final = "etcdserver: rpc not supported for learner"
CAPABLE: Final = "FAILED_PRECONDITION: etcdserver: not capable"
GONE: Final = "UNAVAILABLE: Stream removed"  # grpcio's error for a closed connection
NO_VERSION: Final = "etcdserver: cluster version not found during downgrade"


def _said(etcd: str, ours: str) -> Callable[[Seen], bool]:
    """Return a predicate that is true if etcd's response ends with `etcd` and kvstore's ends with `ours`."""
    return lambda seen: seen.etcd.endswith(etcd) and seen.ours.endswith(ours)


RARE: Final = {
    "learner code": Known(
        "The status when a learner rejects an RPC",
        "Unavailable",
        "FailedPrecondition, like etcd 3.6",
        fits=_said(f"UNAVAILABLE: {LEARNER}", f"FAILED_PRECONDITION: {LEARNER}"),
    ),
    "write without leader": Known(
        "A write on a member that has no leader",
        "Unknown, `context deadline exceeded`",
        "`request timed out`, as for reads",
        fits=_said("UNKNOWN: context deadline exceeded", "UNAVAILABLE: etcdserver: request timed out"),
    ),
    "deadline code": Known(
        "The status when the deadline passes while the caller still listens",
        "Unknown, or `request timed out` for a write",
        "DeadlineExceeded, like etcd 3.6, also for a write",
        fits=lambda seen: (
            seen.ours == "DEADLINE_EXCEEDED: context deadline exceeded"
            and (seen.etcd == "UNKNOWN: context deadline exceeded" or is_late(seen.etcd))
        ),
    ),
    "read over change": Known(
        "A read that is waiting when the leader changes",
        "Returns `leader changed`",
        "Retries with the new leader and responds",
        fits=lambda seen: seen.etcd.endswith("leader changed") and seen.ours.startswith("RangeResponse"),
    ),
    "lost to a leader": Known(
        "A write forwarded to a leader that becomes unreachable and is replaced",
        "Returns `request timed out, possibly due to previous leader failure` after the full timeout",
        "Succeeds if a new leader comes within two seconds; otherwise returns `leader changed`, an unknown outcome",
        fits=lambda seen: (
            seen.etcd.endswith("previous leader failure")
            and (seen.ours.startswith("PutResponse") or seen.ours.endswith("leader changed"))
        ),
    ),
    "late leader": Known(
        "A write on a member whose leader has crashed, if a new one is elected in time",
        "Returns `request timed out, possibly due to connection lost`",
        "Waits for the new leader and succeeds, or returns `leader changed` if it was already forwarded",
        fits=lambda seen: (
            seen.etcd.endswith("possibly due to connection lost")
            and (seen.ours.startswith("PutResponse") or seen.ours.endswith("leader changed"))
        ),
    ),
    "removed": Known(
        "Calls waiting on a member that is removed",
        "Returns `server stopped`, which rarely arrives before the process exits",
        "Closes the connection",
        fits=lambda seen: seen.etcd.endswith("server stopped") and seen.ours.startswith(GONE),
    ),
    "told to stop": Known(
        "Calls waiting on a member that is shutting down",
        "Closes the connection",
        "Returns `server stopped` after 2 s",
        fits=lambda seen: seen.etcd.startswith(GONE) and seen.ours.endswith("server stopped"),
    ),
    "version dies": Known(
        "A client-api-version header that is not UTF-8",
        "Crashes",
        "Returns `invalid client api version`, like newer etcd",
        fits=_said("closed", "invalid client api version"),
    ),
    "overload": Known(
        "A put while thousands of other connections' puts wait",
        "Returns `too many requests`, with the status Unknown",
        "Waits for its turn. Only the busiest connections get that error, as ResourceExhausted",
        fits=_said("UNKNOWN: etcdserver: too many requests", "PutResponse {\n}"),
    ),
    "lease behind": Known(
        "TimeToLive and KeepAlive on a leader whose apply lags by more than a second",
        "Returns `request timed out, waiting for the applied index took too long`",
        "TimeToLive waits as long as other reads do, and KeepAlive responds at once",
        references=OLD,
        fits=lambda seen: (
            seen.etcd.endswith("waiting for the applied index took too long")
            and seen.ours.startswith(f"{seen.call}Resp")
        ),
    ),
    "undecided code": Known(
        "The status of `cluster version not found during downgrade`",
        "Unavailable",
        "FailedPrecondition, like etcd 3.6",
        references=("3.5.1",),
        fits=_said(f"UNAVAILABLE: {NO_VERSION}", f"FAILED_PRECONDITION: {NO_VERSION}"),
    ),
    "no downgrade": Known(
        "Downgrade",
        "Has no such RPC",
        "Serves it, like etcd 3.5",
        references=OLD,
        fits=lambda seen: seen.call == "Downgrade" and seen.etcd.startswith("UNIMPLEMENTED: "),
    ),
    "undecided alarm": Known(
        "A CORRUPT alarm before the cluster version is decided",
        "Raises it",
        "Waits, and returns `not capable` at the request timeout, because older members would not know the alarm",
        fits=lambda seen: seen.call == "Alarm" and seen.etcd.startswith("AlarmResponse") and seen.ours == CAPABLE,
    ),
}
