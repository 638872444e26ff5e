"""A member's health endpoints.

    /health               200, or 503 with the reason; `serializable=true` checks this member only, `exclude=NOSPACE`
                          ignores an alarm
    /livez                fails if a restart may help; checks serializable_read
    /readyz               fails if clients should not be sent here; checks data_corruption, serializable_read,
                          linearizable_read, non_learner, fitness and, with --audit-log-on-failure=refuse, audit_log
    /livez/NAME ...       one check only

`verbose` lists the checks, `exclude=NAME` skips one. Bodies are the same as etcd's, because scripts compare them.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from kvstore.audit_log.record import STREAM
from kvstore.errors import LOGINS_OFF, KvError
from kvstore.store.access import Auth
from kvstore.store.levels.floor import Floor
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.space.alarms import Alarms, name_of
from raft.fitness.rule import Condition

Check = Callable[[], Awaitable[str]]  # returns the reason for a failure, or "" on success

NO_LEADER: Final = "RAFT NO LEADER"
CORRUPT: Final = "CORRUPT"
NOSNIFF: Final = {"x-content-type-options": "nosniff"}


def alarm_names(alarms: Alarms) -> list[str]:
    """Return the types of the alarms that affect this member, such as NOSPACE and CORRUPT."""
    return list(dict.fromkeys(map(name_of, alarms.affecting)))


@final
class Health:
    def __init__(self, replica: Replica, auth: Auth, peers: Peers, alarms: Alarms, floor: Floor) -> None:
        self._replica = replica
        self._auth = auth
        self._peers = peers
        self._alarms = alarms
        self._floor = floor
        self.responses = {True: 0, False: 0}  # counts of /health responses, by whether the member was healthy
        self.last_results: dict[tuple[str, str], bool] = {}  # the last result of each check, by (livez or readyz, name)
        self.checks: Counter[tuple[str, str, bool]] = Counter()  # the number of times that each result occurred
        self._checks_by_endpoint: dict[str, dict[str, Check]] = {
            "livez": {"serializable_read": self._serializable_read},
            "readyz": {
                "data_corruption": self._data_corruption,
                "serializable_read": self._serializable_read,
                "linearizable_read": self._linearizable_read,
                "non_learner": self._non_learner,
                "fitness": self._fitness,
            },
        }
        self._audit = STREAM.get()
        if self._audit is not None and self._audit.settings.refuses:
            self._checks_by_endpoint["readyz"]["audit_log"] = self._audit_log

    def routes(self) -> Iterable[Route]:
        yield Route("/health", self.health)
        for endpoint, checks in self._checks_by_endpoint.items():
            for name in checks:
                yield Route(f"/{endpoint}/{name}", partial(self._run_checks, endpoint, [name]))
            yield Route(f"/{endpoint}", partial(self._run_all_checks, endpoint))

    async def health(self, request: Request) -> Response:
        serializable = request.query_params.get("serializable") == "true"
        excluded = set(request.query_params.getlist("exclude"))
        reason = await self._failure_reason(serializable, excluded)

        healthy = not reason
        self.responses[healthy] += 1
        body = json.dumps({"health": "true" if healthy else "false", "reason": reason}, separators=(",", ":"))
        return PlainTextResponse(body) if healthy else failure(503, body)

    async def _failure_reason(self, serializable: bool, excluded: set[str]) -> str:
        """Return why /health fails, or "" if the member is healthy."""
        for alarm in alarm_names(self._alarms):
            if alarm not in excluded:
                return f"ALARM {alarm}"

        if serializable:
            error = await self._serializable_read()
        elif self._replica.has_leader:
            error = await self._linearizable_read()
        else:
            return NO_LEADER
        return f"RANGE ERROR:{error}" if error else ""

    async def _run_all_checks(self, endpoint: str, request: Request) -> Response:
        excluded = request.query_params.getlist("exclude")
        names = [name for name in self._checks_by_endpoint[endpoint] if name not in excluded]
        return await self._run_checks(endpoint, names, request)

    async def _run_checks(self, endpoint: str, names: list[str], request: Request) -> Response:
        """Run the named checks of /livez or /readyz, and record their results for /metrics."""
        report = ""
        is_healthy = True
        for name in names:
            check = self._checks_by_endpoint[endpoint][name]
            reason = await check()
            has_passed = not reason
            self.last_results[endpoint, name] = has_passed
            self.checks[endpoint, name, has_passed] += 1
            if not has_passed:
                is_healthy = False
                report += f"[-]{name} failed: {reason}\n"
            # The fitness check is listed only when it fails. etcd has no such check, and the response of a healthy
            # member must be the same as etcd's.
            elif name != "fitness":
                report += f"[+]{name} ok\n"

        if not is_healthy:
            return failure(503, report)
        details = report if "verbose" in request.query_params else ""
        return PlainTextResponse(f"{details}ok\n", headers=NOSNIFF)

    # The checks. Each returns the reason for its failure, or "" if it passes.

    async def _data_corruption(self) -> str:
        if CORRUPT in alarm_names(self._alarms):
            return f"alarm activated: {CORRUPT}"
        return ""

    async def _serializable_read(self) -> str:
        try:
            with self._replica.store.view():  # opening a view of the store is the whole test
                return ""
        except Exception as error:  # any error here means that this member cannot serve reads
            return " ".join(str(error).split()) or type(error).__name__

    async def _linearizable_read(self) -> str:
        replica = self._replica
        if replica.node.fitness.condition is Condition.STALLED:
            return await self._fitness()  # report the cause at once, without waiting for the read to time out
        if not self._floor.is_reached:
            return self._floor.refusal().message
        if self._auth.is_missing:
            return LOGINS_OFF.message
        try:
            async with asyncio.timeout(replica.config.request_timeout):
                await replica.linearizable()
        except KvError as error:
            return error.message
        except TimeoutError:
            return "context deadline exceeded"
        return ""

    async def _fitness(self) -> str:
        """Fail if the member is stalled.

        A member that is only slow passes, because it still serves clients and must not block a rolling update.
        """
        fitness = self._replica.node.fitness
        if fitness.condition is Condition.STALLED:
            return f"member {self._replica.config.name} is {fitness.problem}"
        return ""

    async def _audit_log(self) -> str:
        if self._audit is not None and self._audit.is_failing:
            return "the audit log cannot be written"
        return ""

    async def _non_learner(self) -> str:
        if self._peers.is_learner:
            return "not supported for learner"
        return ""


def failure(status: int, text: str) -> Response:
    """Return an error response in the format of Go's http.Error."""
    return PlainTextResponse(f"{text}\n", status, headers=NOSNIFF)
