"""The steps of one seed. A step makes one call or lets virtual time pass. All checks run after each step."""

import random
import tempfile
import zlib
from collections import Counter
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from kvstore import errors
from kvstore.pb import rpc_pb2 as rpc
from kvstore.rpc.server.base import UNEXPECTED
from kvstore.rpc.server.local import Origin
from raft.testing.loop import SECOND
from tests.sim.member.environment import Violation
from tests.sim.properties.isolation import admin_requests, key_requests, reads, task_requests, workflow_requests
from tests.sim.properties.isolation.member import AS_ROOT, PATHS, Exchange, Member
from tests.sim.properties.isolation.model import User
from tests.sim.properties.isolation.obligations import GRACE_SECONDS, Obligations
from tests.sim.properties.isolation.world import Attempt, Call, Finding, Request, State, World
from tests.sim.properties.isolation.writes import Writes

STEPS: Final = 500
OPEN_CALLS_MAX: Final = 25
EXCUSED: Final = {
    "ServerReflection/ServerReflectionInfo": "serves only the proto files, to anybody",
    **dict.fromkeys(["Health/Check", "Health/List", "Health/Watch"], "gives a constant response, to anybody"),
}
_WEIGHTS: Final = {**key_requests.WEIGHTS, **task_requests.WEIGHTS, **admin_requests.WEIGHTS}
_DENIALS: Final = (errors.PERMISSION_DENIED, errors.INVALID_AUTH_TOKEN, errors.USER_EMPTY, errors.AUTH_OLD_REVISION)


@dataclass
class Outcome:
    seed: int
    finding: str = ""
    trace: list[str] = field(default_factory=list)
    accepted: Counter[str] = field(default_factory=Counter)  # calls by method
    refused: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        digest = zlib.crc32("\n".join(self.trace).encode())
        return f"seed {self.seed} events {len(self.trace)} hash {digest:08x} {self.finding or 'ok'}"


def uncalled(outcomes: list[Outcome]) -> list[str]:
    """Return the RPC methods that were not called and are not listed in EXCUSED."""
    called = {method for outcome in outcomes for method in outcome.accepted + outcome.refused}
    return sorted(set(PATHS) - called - set(EXCUSED))


def run(seed: int, steps: int = STEPS) -> Outcome:
    outcome = Outcome(seed)
    with (
        tempfile.TemporaryDirectory(prefix="isolation-") as folder,
        # Without the batch linger a call takes no virtual time, so its effects are not mixed with those of timers.
        patch("kvstore.store.requests.linger.WAIT_SECONDS", 0),
    ):
        member = Member(Path(folder), seed, uses_jwt=seed % 4 == 0)
        try:
            world = World(member, random.Random(seed), has_workflows=seed % 4 == 3)
            member.env.run(Steps(world, outcome).run(steps))
        except Violation as finding:
            outcome.finding = " ".join(str(finding).split())
        finally:
            member.release()
    return outcome


def _is_denial(error: errors.KvError | None) -> bool:
    """Return whether the error denies access. Lock, Election and Watch use other codes, so the text is checked too."""
    if error is None:
        return False
    return error.code == errors.Code.PERMISSION_DENIED or any(one.message in error.message for one in _DENIALS)


class Steps:
    def __init__(self, world: World, outcome: Outcome) -> None:
        self._world = world
        self._member = world.member
        self._outcome = outcome
        self._writes = Writes(world)
        self._obligations = Obligations(world)
        self._logins: dict[User, Origin] = {}  # logins that are certainly still valid
        self._old_logins: list[tuple[User, str, Origin]] = []  # every login, with the password that it used
        self._read_at = 0  # the applied index of the state that was read last
        self._tokens: set[int] = set()  # the fencing tokens of the delivered attempts

    async def run(self, count: int) -> None:
        await self._start()
        try:
            await self._take_steps(count)
        finally:
            await self._member.cancel_calls()

    async def _take_steps(self, count: int) -> None:
        world = self._world
        steps = {self._call: 80, self._administer: 5, self._wait: 6, self._beat: 5, self._hang_up: 2, self._intrude: 2}
        for number in range(count):
            if number % 50 == 0:
                for request in admin_requests.missing_accounts(world):
                    await self._make(world.root, request, AS_ROOT)
            await world.rng.choices(list(steps), list(steps.values()))[0]()
            if len(world.calls) > OPEN_CALLS_MAX:
                await self._hang_up()
        await self._wait(GRACE_SECONDS + 1)
        for user in list(world.users.values())[:1]:
            await self._call_remaining_methods(user)

    async def _call_remaining_methods(self, user: User) -> None:
        """Call the methods that the random steps missed, so that a few seeds cover every method."""
        world = self._world
        outcome = self._outcome
        drawn = (make(world, user) for make in _WEIGHTS for _ in range(30))
        for request in chain(admin_requests.survey(world, user), drawn):
            if request.method not in outcome.accepted and request.method not in outcome.refused:
                await self._make(user, request, await self._log_in(user))

    async def _start(self) -> None:
        member = self._member
        await member.boot()
        await member.call("Auth/UserAdd", rpc.AuthUserAddRequest(name="root", password="root"))
        await member.call("Auth/UserGrantRole", rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        await member.call("Auth/AuthEnable", rpc.AuthEnableRequest())
        self._world.state = await State.read(member)

    # The kinds of steps

    async def _call(self) -> None:
        world = self._world
        user = world.root if world.chance(0.08) or not world.users else world.rng.choice(list(world.users.values()))
        await self._make(user, self._random_request(user), await self._log_in(user))

    async def _intrude(self) -> None:
        """Call without a token, or with a token issued before its user was deleted or changed their password.

        As in etcd, a JWT cannot be revoked: it still identifies its user, although it no longer gives access to keys.
        """
        world = self._world
        origins = [origin for user, used, origin in self._old_logins if not user.exists or user.password != used]
        origin = world.rng.choice([Origin(), *([] if self._member.uses_jwt else origins[-3:])])
        nobody = User("nobody", exists=False)
        await self._make(nobody, self._random_request(nobody), origin)

    async def _administer(self) -> None:
        await self._make(self._world.root, admin_requests.change(self._world), AS_ROOT)

    async def _wait(self, seconds: float = 0) -> None:
        """Advance time in slices of irregular length, so that no timer fires at the exact moment of a call."""
        rng = self._world.rng
        loop = self._member.loop
        end = loop.time() + (seconds or rng.choice([0.3, 0.3, 1, 1, 3, 6]))
        self._logins.clear()
        while loop.time() < end:
            self._note("time passes")
            await self._member.advance(rng.randrange(SECOND // 4, SECOND // 2))
            await self._observe(None)

    async def _beat(self) -> None:
        self._note(task_requests.send_beats(self._world))
        await self._observe(None)

    async def _hang_up(self) -> None:
        if self._world.calls:
            call = self._world.rng.choice(self._world.calls)
            self._note(f"the client cancels {call}")
            call.may_close = True
            call.exchange.cancel()
            await self._observe(None)

    def _random_request(self, user: User) -> Request:
        if self._world.has_workflows and self._world.chance(0.25):
            return workflow_requests.any_request(self._world, user)
        return self._world.rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0](self._world, user)

    async def _log_in(self, user: User) -> Origin:
        if user is self._world.root:
            return AS_ROOT
        if user not in self._logins:
            request = rpc.AuthenticateRequest(name=user.name, password=user.password)
            response = await self._member.call("Auth/Authenticate", request, Origin())
            self._outcome.accepted["Auth/Authenticate"] += 1
            self._logins[user] = Origin({"token": response.token})
            self._old_logins.append((user, user.password, self._logins[user]))
        return self._logins[user]

    # One call

    async def _make(self, user: User, request: Request, origin: Origin) -> None:
        world = self._world
        before = self._world.state
        call = Call(user, user.password, request, Exchange(self._member, request.method, request.message, origin))
        await self._member.advance()
        error = call.exchange.error
        result = "accepted" if error is None else error.message
        self._note(f"{call} {{{reads.one_line(request.message)}}}: {result}")
        (self._outcome.accepted if error is None else self._outcome.refused)[request.method] += 1
        if error is None and request.allowed is False:
            raise Finding(f"{call} was accepted, although the user may not: {reads.one_line(request.message)}")
        if _is_denial(error) and request.allowed:
            raise Finding(f"{call} was denied, although the user may: {reads.one_line(request.message)}")
        if error is None or request.may_fail_late:
            self._accepted(call)
        call.may_close = error is not None
        world.calls.append(call)
        responses = await self._observe(user, call)
        is_atomic = not (request.may_fail_late or request.method in ("Lock/Lock", "Election/Campaign"))
        if error is not None and is_atomic and world.state != before:
            raise Finding(f"{call} was refused, and yet changed the state")
        if responses and request.method in ("Tasks/Submit", "Tasks/Complete"):
            self._writes.check_submission(before, call, responses[0])

    def _accepted(self, call: Call) -> None:
        world = self._world
        request = call.request
        if request.on_accepted is not None:
            request.on_accepted()
        if request.method.startswith("Auth/") and call.user is world.root:
            self._logins.clear()
        if request.method == "Tasks/Work":
            call.capacity = request.message.capacity

    # After each step

    async def _observe(self, user: User | None, new_call: Call | None = None) -> list[Any]:
        """Run all checks, and return the responses of the step's own call."""
        world = self._world
        member = self._member
        before = self._world.state
        workers = world.workers()
        await member.advance()
        received = {call: call.exchange.take_responses() for call in world.calls}
        ended = [call for call in world.calls if not call.exchange.is_open]
        world.calls = [call for call in world.calls if call.exchange.is_open]
        if self._read_at != member.server.store.applied_index:
            self._read_at = member.server.store.applied_index
            world.state = await State.read(member)
        for call, responses in received.items():
            call.may_close |= self._has_reason_to_close(call, before)
            for response in responses:
                reads.check_response(world, call, response)
                if call.request.method == "Tasks/Work":
                    self._delivered(call, response)
        for lease, stream in workers.items():
            if lease in before.leases and lease not in world.state.leases:
                self._excuse_unsent(stream, before)
        for call in ended:
            self._check_end(call, call is new_call)
        self._writes.check(before, user, ended)
        self._obligations.check(before)
        return [] if new_call is None else received[new_call]

    def _has_reason_to_close(self, call: Call, before: State) -> bool:
        # A worker may still hold tasks of other queues, which an earlier stream with the same lease received.
        if call.request.method == "Tasks/Work":
            held = [status.task.queue for status in before.held_by(call.request.message.worker)]
            if not all(call.user.may_work_on(queue, self._world.state.subscriptions) for queue in held):
                return True
        return not call.is_entitled or call.password != call.user.password

    def _delivered(self, stream: Call, response: Any) -> None:
        world = self._world
        for attempt in response.attempts:
            self._note(f"{stream} receives {attempt.task.id} with the token {attempt.token}")
            world.attempts[attempt.task.id] = Attempt(attempt.task, attempt.token, stream)
            world.deliveries[attempt.task.id] += attempt.token not in self._tokens
            self._tokens.add(attempt.token)

    def _excuse_unsent(self, stream: Call, before: State) -> None:
        """Count an attempt as delivered if it was assigned just before its worker's lease expired or was revoked.

        The member cannot know whether such an attempt was sent.
        """
        world = self._world
        for id_, status in world.state.tasks.items():
            begun = status.attempt - (before.tasks[id_].attempt if id_ in before.tasks else 0)
            if begun > 0 and status.task.queue in stream.request.message.queues:
                world.deliveries[id_] += status.attempt > world.deliveries[id_]

    def _check_end(self, call: Call, is_new: bool) -> None:
        world = self._world
        error = call.exchange.error
        if error is not None:
            reads.check_markers(world, call, error.message.encode())
        if error == UNEXPECTED:
            raise Finding(f"{call} ended with an internal error")
        if is_new:
            return
        reason = "no error" if error is None else error.message
        self._note(f"{call} ends: {reason}")
        is_cut_off = _is_denial(error)
        if call.request.method == "Tasks/Work":
            work = call.request.message
            is_cut_off = work.worker in world.state.leases and not world.has_hidden_messages(call.user, work.queues)
        if is_cut_off and call.request.still_allowed is not None and not call.may_close:
            raise Finding(f"{call} was closed, although the user has the permission: {reason}")

    def _note(self, text: str) -> None:
        self._outcome.trace.append(f"{self._member.loop.time():8.3f} {text}")
