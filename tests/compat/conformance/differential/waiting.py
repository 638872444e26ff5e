"""Compares the blocking calls: Lock, Campaign and Observe.

The existing keys determine whether such a call must have returned, so nothing depends on timing. A blocked call is left
alone until the step that unblocks it, and then both servers' responses are awaited.
"""

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from tests.compat.conformance.differential.cases import LEASE, MEMBER, UNNAMED, Names, Step
from tests.compat.conformance.differential.sides import Answer, Side, text
from tests.compat.conformance.differential.watches import REPLY_SECONDS, Difference, Play

WAITING = {"Lock", "Campaign", "Observe"}


@dataclass
class _Pending:
    step: Step
    futures: list[Future[Answer]]
    prefix: bytes
    revision: int  # the create revision of the call's key on etcd; the call waits for all older keys
    own: KeyValue | None  # that key, as the call has written it

    @property
    def answered(self) -> bool:
        return any(future.done() for future in self.futures)


class Waiting:
    def __init__(self, play: Play, compare: Callable[[Step, Answer, Answer], None]) -> None:
        self._play = play
        self._compare = compare
        self._pending: list[_Pending] = []

    def start(self, step: Step) -> None:
        play = self._play
        message: Any = step.message
        prefix = message.name + b"/"
        before = [{pair.key: pair for pair in side.pairs(prefix)} for side in play.sides]
        if _causes_adoption(play.names[0].sent(message), before[0]):
            return
        futures = [side.start(step, names) for side, names in zip(play.sides, play.names, strict=True)]
        revisions = [0, 0]
        if step.call != "Observe":
            for number, (side, names) in enumerate(zip(play.sides, play.names, strict=True)):
                revisions[number] = self._own(side, names, step, futures[number], before[number])
                self._learn(step, futures[number], names)
        own = next((pair for pair in play.sides[0].pairs(prefix) if pair.create_revision == revisions[0]), None)
        self._pending.append(_Pending(step, futures, prefix, revisions[0], own))

    def has_rewritten_key(self) -> bool:
        """Return whether another call has written the key of a waiting one ("rewritten lock" in known.py)."""
        return any(
            pair.key == pending.own.key and pair != pending.own
            for pending in self._pending
            if pending.own is not None
            for pair in self._play.sides[0].pairs(pending.prefix)
        )

    def _learn(self, step: Step, future: Future[Answer], names: Names) -> None:
        """Record the lease ID of a finished call immediately, because another call's response may contain its key."""
        answer: Any = future.result() if future.done() else None
        key = getattr(answer, "key", b"") or getattr(getattr(answer, "leader", None), "key", b"")
        if key:
            learn_lock(step, key, names)

    def _own(self, side: Side, names: Names, step: Step, future: Future[Answer], before: dict[bytes, KeyValue]) -> int:
        """Wait for the call's key and return its create revision. Return 0 if the call finishes first."""
        message: Any = names.sent(step.message)
        known = b"%b/%x" % (message.name, message.lease) if message.lease else b""
        old = before.get(known)
        # A contender that campaigns again with another value proclaims that value before it waits.
        proclaims = old is not None and step.call == "Campaign" and old.value != message.value
        deadline = time.monotonic() + REPLY_SECONDS
        while not future.done():
            for pair in side.pairs(message.name + b"/"):
                if (pair.key == known and not (proclaims and pair == old)) or (not known and pair.key not in before):
                    if not known:
                        learn_lock(step, pair.key, names)
                    return pair.create_revision
            if time.monotonic() > deadline:
                raise Difference(f"{side.name} neither answers {step} nor waits")
        return 0

    def settle(self) -> None:
        """Compare the responses of all calls that must have returned by now. This runs after each step."""
        for pending in list(self._pending):
            if pending.answered or self._ends(pending):
                self._pending.remove(pending)
                self._finish(pending)
        if self._pending:
            self._play.revision = max(self._play.revision, self._play.sides[0].revision())

    def _ends(self, pending: _Pending) -> bool:
        pairs = self._play.sides[0].pairs(pending.prefix)
        if pending.step.call == "Observe":
            return bool(pairs)
        return all(pair.create_revision >= pending.revision for pair in pairs)

    def _finish(self, pending: _Pending) -> None:
        try:
            answers = [future.result(REPLY_SECONDS) for future in pending.futures]
        except TimeoutError:
            said = [
                f"{side.name}: {text(future.result()) if future.done() else 'still waits'}"
                for side, future in zip(self._play.sides, pending.futures, strict=True)
            ]
            raise Difference("\n-- ".join([str(pending.step), *said])) from None
        self._compare(pending.step, answers[0], answers[1])

    def end(self, parted: bool) -> None:
        """Unblock all pending calls: delete every key to release the contenders, then give each observer a leader.

        If `parted` is true, the servers have diverged, and the responses are not compared.
        """
        if not self._pending:
            return
        if parted:
            self._compare = lambda *_: None
        for side in self._play.sides:
            side.ask("DeleteRange", pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
        self.settle()
        for pending in list(self._pending):
            for side in self._play.sides:
                side.ask("Put", pb.PutRequest(key=pending.prefix + b"end"))
            self.settle()


def _causes_adoption(message: Any, before: dict[bytes, KeyValue]) -> bool:
    """Return whether kvstore alone would write the key unchanged ("repeated lock" and "rewritten lock" in known.py)."""
    own = before.get(b"%b/%x" % (message.name, getattr(message, "lease", 0)))
    if own is None:
        return False
    is_waiting = any(pair.create_revision < own.create_revision for pair in before.values())
    return is_waiting or getattr(message, "value", own.value) == own.value


def learn_lock(step: Step, key: bytes, names: Names) -> None:
    """Record the lease ID that the server chose for a lock, which is the last part of the lock's key."""
    lease = getattr(step.message, "lease", 0) or UNNAMED
    if LEASE <= lease < MEMBER:
        names.learn(lease, int(key.rpartition(b"/")[2], 16))
