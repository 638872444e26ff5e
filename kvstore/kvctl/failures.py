"""Exit codes, and one-line error messages that say what to do next."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from kvstore import errors as table
from kvstore.client import errors
from kvstore.errors import KvError
from kvstore.kvctl.formats import escaped, joined


class ExitCode(IntEnum):
    OK = 0
    ERROR = 1
    USAGE = 2
    UNAVAILABLE = 3  # no response in time; a write may have been applied
    DIFFERENT = 4  # diff has found a difference
    PARTIAL = 5  # import or export skipped some items
    INTERRUPTED = 130


EXIT_CODES_HELP: Final = (
    "Exit codes: 0 success; 1 error; 2 usage error; 3 no member responded in time (a write may still have been "
    "applied); 4 diff found a difference; 5 import or export skipped some items; 130 interrupted."
)


class Failure(Exception):
    """An error that ends the command. Its message is printed on stderr, and its code is the exit code."""

    def __init__(self, message: str, code: ExitCode = ExitCode.ERROR) -> None:
        super().__init__(message)
        self.code = code


def usage(message: str) -> Failure:
    return Failure(message, ExitCode.USAGE)


@contextmanager
def as_usage(prefix: str = "") -> Iterator[None]:
    """Turn a ValueError into a usage error, whose message follows `prefix`."""
    try:
        yield
    except ValueError as error:
        raise usage(f"{prefix}{error}") from None


_NEXT_STEPS_BY_CLASS: Final[dict[type[errors.ClientError], str]] = {
    errors.NotConnected: "nothing was sent; check --endpoints, and that the members are running",
    errors.DeadlineExceeded: "raise --command-timeout, or see `kvctl endpoint health --cluster`",
    errors.Unavailable: "try again, or see `kvctl endpoint health --cluster`",
    errors.RequestTooLarge: "the limit is the server's --max-request-bytes (1.5 MiB by default)",
    errors.FutureRevision: "that revision does not exist yet; `kvctl get KEY -w json` prints the current revision",
    errors.NoSpace: (
        "if `kvctl alarm list` is empty, delete tasks; `kvctl task queue -w table` shows their sizes. "
        "Otherwise free space with `kvctl compact` and `kvctl defrag`, then `kvctl alarm disarm`"
    ),
    errors.RateLimited: "raise --command-timeout to wait longer, or see `kvctl quota list`",
    errors.QuotaExceeded: "`kvctl quota list` prints the quotas and their usage",
    errors.Unimplemented: "the server does not support it; `kvctl endpoint status` prints its version",
    errors.OutOfBounds: "nothing was changed",
    errors.VersionConflict: "nothing was changed",
    errors.NotANumber: "nothing was changed; `kvctl get KEY` prints the value",
    errors.KeyNotFound: "put the key with a value first",
}


_NEXT_STEPS_BY_TEXT: Final = {
    table.MEMBER_NOT_FOUND: "`kvctl member list` prints the members",
    table.MEMBER_BAD_URLS: "use https://host:port (http:// without TLS), or a comma-separated list of such URLs",
    table.PEER_URL_EXISTS: "`kvctl member list` shows which member uses it",
    table.UNHEALTHY: "too few voters have been connected for long enough; see `kvctl endpoint health --cluster`",
    table.NOT_ENOUGH_STARTED: "start or remove the members that were added; the last voter cannot be removed",
    table.LEARNER_NOT_READY: "start it, or wait until it has caught up: `kvctl endpoint status --cluster`",
    table.TOO_MANY_LEARNERS: "promote or remove one, or raise --experimental-max-learners",
    table.CORRUPT: "`kvctl check --repair` repairs the corrupt member from a healthy one",
    table.INVALID_DOWNGRADE_TARGET: "the target must be one minor version below the cluster version",
    table.WRONG_DOWNGRADE_FORMAT: "use MAJOR.MINOR, such as 3.5",
    table.DOWNGRADE_IN_PROCESS: "`kvctl downgrade cancel` cancels it",
    table.NO_INFLIGHT_DOWNGRADE: "there is nothing to cancel",
    table.BAD_LEADER_TRANSFEREE: "`kvctl member list` prints the members; a learner cannot lead",
    table.USER_EMPTY: "pass --user NAME[:PASSWORD], or a certificate with --cert and --key",
    table.AUTH_FAILED: "check --user and --password",
    table.INVALID_AUTH_TOKEN: "try again; a token file works only if the members have --oidc-issuer-url",
    table.PERMISSION_DENIED: "`kvctl user get NAME --detail` prints a user's permissions",
    table.ROOT_USER_NOT_EXIST: "run `kvctl user add root` first",
    table.AUTH_NOT_ENABLED: "omit --user, or run `kvctl auth enable` first",
    table.INVALID_AUTH_MANAGEMENT: (
        "the root user and role cannot be removed while authentication is enabled; a range must end after its first key"
    ),
    table.USER_NOT_FOUND: "`kvctl user list` prints the users",
    table.ROLE_NOT_FOUND: "`kvctl role list` prints the roles",
    table.ROLE_NOT_GRANTED: "`kvctl user get NAME` prints the user's roles",
    table.PERMISSION_NOT_GRANTED: "name the range exactly as `kvctl role get ROLE` prints it",
    table.NOT_SUPPORTED_FOR_LEARNER: (
        "use a voting member; this learner serves only `kvctl get` with --consistency=s or --max-staleness"
    ),
}


# The server definitely rejected these requests, although the gRPC code suggests an unknown outcome.
_DEFINITE_REJECTIONS: Final = frozenset({table.UNHEALTHY, table.NOT_ENOUGH_STARTED, table.CORRUPT})


def explain(error: errors.ClientError, reason: str = "") -> Failure:
    """Turn a client error into a Failure with a suggested next step. `reason` replaces the error's message."""
    if isinstance(error, errors.Compacted):
        since = f"revision {error.compact_revision} on" if error.compact_revision else "a newer revision"
        return Failure(f"{error.message}; read from {since}, or see `kvctl history state --at REVISION`")

    if isinstance(error, errors.NoMajority):
        advice = "try another member, or add --stale to save what this one has"
        return Failure(f"{error.message.partition(';')[0]}; {advice}", ExitCode.UNAVAILABLE)
    if isinstance(error, errors.RevisionError) and error.message.endswith("partial=True"):
        return Failure(error.message.removesuffix("partial=True") + "--partial")

    message = reason or str(error) or error.code.name
    step = _next_step(error)
    code = ExitCode.ERROR
    if KvError(error.code, error.message) not in _DEFINITE_REJECTIONS:
        if error.outcome_unknown:
            step = "it is unknown whether the request was applied: check before you retry"
        if error.outcome_unknown or isinstance(error, errors.Unavailable):
            code = ExitCode.UNAVAILABLE
    return Failure(joined("; ", message, step), code)


def _next_step(error: errors.ClientError) -> str:
    """Return the advice for this error's message, or else for its most specific class. Return "" if there is none."""
    if step := _NEXT_STEPS_BY_TEXT.get(KvError(error.code, error.message)):
        return step
    if isinstance(error, errors.NotConnected) and "certificate" in error.message:  # so a member has responded
        return "nothing was sent"
    if error.message.startswith(table.NO_ROOM):  # the member has given its own advice
        return ""
    for cls in type(error).__mro__:
        if cls in _NEXT_STEPS_BY_CLASS:
            return _NEXT_STEPS_BY_CLASS[cls]
    return ""


@dataclass(slots=True)
class LeftOut:
    """The items that an import or export skipped, with reasons. Each is also reported on stderr immediately."""

    reasons: dict[str, str] = field(default_factory=dict)
    quiet: bool = False

    def add(self, name: str, reason: str) -> None:
        self.reasons[name] = reason
        if not self.quiet:
            print(f"skipped: {name}: {reason}", file=sys.stderr)


@contextmanager
def reported(name: str) -> Iterator[None]:
    """Turn an error about the backup file or folder `name` into a Failure."""
    from kvstore.operations.backup.complete.codec import BackupError

    try:
        yield
    except BackupError as error:
        # Each line is escaped separately, so that the line breaks stay.
        raise Failure("\n".join(map(escaped, str(error).split("\n")))) from None
    except OSError as error:
        raise Failure(f"{error.filename or name}: {error.strerror or error}") from None
