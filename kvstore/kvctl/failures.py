"""Exit codes, and errors as one line that says what to do next."""

import sys
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from kvstore import errors as table
from kvstore.client import errors
from kvstore.errors import KvError


class ExitCode(IntEnum):
    OK = 0
    ERROR = 1
    USAGE = 2
    UNAVAILABLE = 3  # no answer in time; a write may have been applied
    PARTIAL = 5  # import or export left something out
    INTERRUPTED = 130


EXIT_CODES_HELP: Final = (
    "Exit codes: 0 success; 1 error; 2 wrong usage; 3 no member answered in time (a write may have been applied all "
    "the same); 5 import or export left something out; 130 interrupted."
)


class Failure(Exception):
    """Ends the command with this line on stderr and this exit code."""

    def __init__(self, message: str, code: ExitCode = ExitCode.ERROR) -> None:
        super().__init__(message)
        self.code = code


def usage(message: str) -> Failure:
    return Failure(message, ExitCode.USAGE)


_NEXT_STEPS: Final[dict[type[errors.ClientError], str]] = {
    errors.NotConnected: "nothing was sent; check --endpoints, and that the members run",
    errors.DeadlineExceeded: "raise --command-timeout, or see `kvctl endpoint health --cluster`",
    errors.Unavailable: "try again, or see `kvctl endpoint health --cluster`",
    errors.RequestTooLarge: "the limit is the server's --max-request-bytes (1.5 MiB by default)",
    errors.FutureRevision: "there is no such revision yet; `kvctl get KEY -w json` prints the newest one",
    errors.NoSpace: "free space with `kvctl compact` and `kvctl defrag`, then `kvctl alarm disarm`",
    errors.Unimplemented: "the server does not support it; `kvctl endpoint status` prints its version",
    errors.KeyNotFound: "put the key with a value first",
}


_NEXT_STEPS_BY_TEXT: Final = {
    table.MEMBER_NOT_FOUND: "`kvctl member list` prints the members",
    table.MEMBER_BAD_URLS: "give http://host:port, or several with commas",
    table.PEER_URL_EXISTS: "`kvctl member list` prints which member has it",
    table.UNHEALTHY: "too few voting members have been connected for 5 s; see `kvctl endpoint health --cluster`",
    table.NOT_ENOUGH_STARTED: "start the members that were added, or remove them first",
    table.LEARNER_NOT_READY: "start it, or wait until it has caught up: `kvctl endpoint status --cluster`",
    table.TOO_MANY_LEARNERS: "promote or remove one, or raise --experimental-max-learners",
    table.CORRUPT: "`kvctl check --repair` gives the damaged member the data of a healthy one",
    table.INVALID_DOWNGRADE_TARGET: "it must be one minor version below the cluster's",
    table.WRONG_DOWNGRADE_FORMAT: "write MAJOR.MINOR, such as 3.5",
    table.DOWNGRADE_IN_PROCESS: "`kvctl downgrade cancel` ends it",
    table.NO_INFLIGHT_DOWNGRADE: "there is nothing to cancel",
    table.BAD_LEADER_TRANSFEREE: "`kvctl member list` prints the members; a learner cannot lead",
    table.USER_EMPTY: "give --user NAME[:PASSWORD]",
    table.AUTH_FAILED: "check --user and --password",
    table.INVALID_AUTH_TOKEN: "try again",
    table.PERMISSION_DENIED: "`kvctl user get NAME --detail` prints what a user may do",
    table.ROOT_USER_NOT_EXIST: "`kvctl user add root` first",
    table.AUTH_NOT_ENABLED: "leave out --user, or `kvctl auth enable` first",
    table.INVALID_AUTH_MANAGEMENT: (
        "root and its role must stay while authentication is on; a range must end after its first key"
    ),
    table.USER_NOT_FOUND: "`kvctl user list` prints the users",
    table.ROLE_NOT_FOUND: "`kvctl role list` prints the roles",
    table.ROLE_NOT_GRANTED: "`kvctl user get NAME` prints the user's roles",
    table.PERMISSION_NOT_GRANTED: "name the range exactly as `kvctl role get ROLE` prints it",
    table.NOT_SUPPORTED_FOR_LEARNER: (
        "ask a voting member; this learner only answers `kvctl get` with --consistency=s or --max-staleness"
    ),
}


# The server has refused these requests, though the gRPC code does not say so.
_REFUSALS: Final = frozenset({table.UNHEALTHY, table.NOT_ENOUGH_STARTED, table.CORRUPT})


def explain(error: errors.ClientError, reason: str = "") -> Failure:
    """What the user is told about a client error. reason: replaces its message."""
    if isinstance(error, errors.Compacted):
        since = f"revision {error.compact_revision} on" if error.compact_revision else "a newer revision"
        return Failure(f"{error.message}; read from {since}, or see `kvctl history state --at REVISION`")
    known = KvError(error.code, error.message)
    step = _NEXT_STEPS_BY_TEXT.get(known, "") or next(
        (_NEXT_STEPS[cls] for cls in type(error).__mro__ if cls in _NEXT_STEPS), ""
    )
    code = ExitCode.ERROR
    if known not in _REFUSALS:
        if error.outcome_unknown:
            step = "it is unknown whether the request was carried out: look before you send it again"
        if error.outcome_unknown or isinstance(error, errors.Unavailable):
            code = ExitCode.UNAVAILABLE
    return Failure("; ".join(filter(None, (reason or error.message or error.code.name, step))), code)


@dataclass(slots=True)
class LeftOut:
    """What was not transferred, and why. Each is also reported on stderr at once."""

    reasons: dict[str, str] = field(default_factory=dict)
    quiet: bool = False

    def add(self, name: str, reason: str) -> None:
        self.reasons[name] = reason
        if not self.quiet:
            print(f"left out: {name}: {reason}", file=sys.stderr)
