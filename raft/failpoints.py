"""Failpoints: named places in the code where a test can make a running process fail, as with etcd's gofail.

    fail("walBeforeSync")                   anywhere
    await fail_async("applyBeforeCommit")   in a coroutine

A failpoint does nothing until it is armed: by `arm_all` at the start, or by `arm` later. Until then it costs one call
and one comparison. Each name is declared with a description, so that a misspelt name is refused.

    walBeforeSync=error                     an OSError (EIO) is raised there
    raftBeforeSave=sleep(1500)              milliseconds. `fail` blocks its thread, and on the event loop the whole
                                            process; `fail_async` delays only its own task
    applyBeforeCommit=panic                 the process ends at once (os._exit), as after kill -9
    raftBeforeSave=3*sleep(10)              the first three times
    watchBeforeSend=10%error                each time with this chance
    raftAfterSave=99*off->1*panic           the hundredth time: terms are used up from left to right
    name=...;name=...                       several

A failpoint that is armed with `off` only counts how often it was passed.
"""

import asyncio
import difflib
import errno
import os
import random
import re
import time
from dataclasses import dataclass, field
from typing import Final, NoReturn, final

PANIC_EXIT: Final = 77  # the exit code after a `panic`
_SLEEP_MS_MAX: Final = 3_600_000
_NEAR: Final = 3

_TERM: Final = re.compile(r"(?:(\d{1,9})\*)?(?:(\d{1,3}(?:\.\d{1,6})?)%)?(off|panic|error|sleep\((\d{1,7})\))")

POINTS: Final[dict[str, str]] = {}  # every declared failpoint, with a description of when it is reached


class FailpointError(ValueError):
    """The failpoint or action does not exist. The message suggests similar names."""


class InjectedError(OSError):
    """Raised by `error`. To the code around the failpoint it looks like an error of the disk or the network."""


@final
@dataclass(slots=True)
class _Term:
    """One action, how often it happens, and how likely it is."""

    action: str  # off, panic, error, sleep
    milliseconds: int
    left: int | None  # how many more times the action applies; None means always
    chance: float  # 0..1


@final
@dataclass(slots=True)
class _Armed:
    text: str  # the actions as they were given
    terms: list[_Term]
    hits: int = 0
    fired: int = field(default=0)  # how many of the hits did something

    def next_term(self) -> _Term | None:
        """Count a hit and return the action to take, or None."""
        self.hits += 1
        for term in self.terms:
            if term.left == 0:
                continue
            if term.left is not None:
                term.left -= 1
            if term.action == "off" or (term.chance < 1 and random.random() >= term.chance):
                return None
            self.fired += 1
            return term
        return None


_armed: dict[str, _Armed] | None = None  # None while no failpoint is armed


def fail(name: str) -> None:
    """Run the failpoint's action, if it is armed. The action `error` raises InjectedError."""
    if _armed is not None:
        _meet(name)


async def fail_async(name: str) -> None:
    """Like `fail`, but for a coroutine: a sleep delays only the current task."""
    if _armed is not None:
        seconds = _decide(name)
        if seconds:
            await asyncio.sleep(seconds)


def is_armed(name: str) -> bool:
    """Whether the failpoint is armed. A fast path that would bypass the failpoint checks this first."""
    return _armed is not None and name in _armed


def _meet(name: str) -> None:
    seconds = _decide(name)
    if seconds:
        time.sleep(seconds)


def _decide(name: str) -> float:
    """Run the failpoint's action: exit the process, raise an error, or return the seconds to sleep."""
    armed = _armed.get(name) if _armed is not None else None
    term = armed.next_term() if armed is not None else None
    if term is None:
        return 0.0
    if term.action == "panic":
        _panic(name)
    if term.action == "error":
        raise InjectedError(errno.EIO, f"failpoint {name}")
    return term.milliseconds / 1000


def _panic(name: str) -> NoReturn:
    os.write(2, f"failpoint {name}: panic\n".encode())
    os._exit(PANIC_EXIT)


# Declaring and arming


def declare(points: dict[str, str]) -> None:
    """Declare failpoints. `points` maps each name to a description of when the failpoint is reached."""
    POINTS.update(points)


def arm(name: str, actions: str) -> None:
    """Set what happens at `name`. Raises FailpointError."""
    global _armed  # noqa: PLW0603  # the switch of the whole process is the point
    armed = _Armed(actions, _parse(name, actions))
    _armed = {**(_armed or {}), name: armed}


def arm_all(text: str) -> None:
    """Arm failpoints given as `name=actions;name=actions`. If any is invalid, raise FailpointError and arm none."""
    found = []
    for part in filter(None, [part.strip() for part in text.split(";")]):
        name, equals, actions = part.partition("=")
        if not equals:
            raise FailpointError(f"{part!r}: name=action is needed")
        _parse(name, actions)
        found.append((name, actions))
    for name, actions in found:
        arm(name, actions)


def disarm(name: str) -> None:
    """Disarm the failpoint `name`. Raises FailpointError if it does not exist."""
    global _armed  # noqa: PLW0603
    _known(name)
    _armed = {other: armed for other, armed in (_armed or {}).items() if other != name} or None


@dataclass(frozen=True, slots=True)
class PointState:
    """One failpoint in a listing."""

    name: str
    when: str
    actions: str  # "" if the failpoint is not armed
    hits: int  # how often the failpoint was passed since it was armed
    fired: int  # how many of those hits triggered an action


def listing() -> list[PointState]:
    """Return all failpoints, sorted by name."""
    armed = _armed or {}
    off = _Armed("", [])
    return [
        PointState(name, when, state.text, state.hits, state.fired)
        for name, when in sorted(POINTS.items())
        for state in (armed.get(name, off),)
    ]


def _known(name: str) -> None:
    if name not in POINTS:
        by_lower = {point.lower(): point for point in POINTS}
        near = [by_lower[match] for match in difflib.get_close_matches(name.lower(), by_lower, n=_NEAR, cutoff=0.4)]
        hint = f"; similar names: {', '.join(near)}" if near else ""
        raise FailpointError(f"there is no failpoint {name!r}{hint}")


def _parse(name: str, actions: str) -> list[_Term]:
    _known(name)
    terms = []
    for text in actions.split("->"):
        found = _TERM.fullmatch(text.strip())
        percent = float(found[2]) if found is not None and found[2] else 100.0
        milliseconds = int(found[4]) if found is not None and found[4] else 0
        if found is None or percent > 100 or milliseconds > _SLEEP_MS_MAX:
            raise FailpointError(
                f"{name}={text.strip()}: panic, error, sleep(MILLISECONDS) or off is needed, "
                "with N* or P% before it, such as 1*panic or 10%sleep(5)"
            )
        action = found[3].partition("(")[0]
        terms.append(_Term(action, milliseconds, int(found[1]) if found[1] else None, percent / 100))
    return terms


declare(
    {
        # The driver
        "raftBeforeLeaderSend": "a leader is about to send its messages, in parallel with its own fsync",
        "raftBeforeSave": "term, vote or entries are about to be stored",
        "raftAfterSave": "term, vote and entries are durable; no acknowledgement has been sent yet",
        "raftBeforeFollowerSend": "votes and acknowledgements of durable state are about to be sent",
        "raftBeforeReads": "a quorum has confirmed a read round; the readers have not been notified yet",
        "raftBeforeApply": "committed entries are about to be given to the state machine",
        "raftAfterApply": "committed entries are applied; the core has not been notified yet",
        "raftBeforeCompact": "the log is about to be compacted",
        # The log on disk
        "walBeforeWrite": "a batch of records is about to be written",
        "walBeforeSync": "a batch is written but not yet synced",
        "walAfterSync": "a batch is durable",
        "walBeforeSegment": "a new segment's origin is durable under a temporary name",
        "walAfterSegment": "a new segment has its name; nothing is in it yet",
        "walBeforeRemove": "compacted segments are about to be removed or recycled",
        "walAfterReset": "a reset is durable; the segments before it are still there",
        # The peer streams
        "peerBeforeWrite": "a frame is about to be written to a peer",
        "peerAfterRead": "a frame from a peer has arrived but has not been processed",
        # Snapshots
        "snapshotBeforeSendPiece": "a piece of a snapshot is about to be read and sent",
        "snapshotBeforeWrite": "a piece has arrived and is about to be written",
        "snapshotBeforeFinish": "all pieces have arrived; nothing is verified yet",
        "raftBeforeSnapshotInstall": "a complete, verified snapshot is about to be installed",
        "raftBeforeLogReset": "the snapshot is installed in the state machine; the log has not been reset yet",
        "raftAfterSnapshotInstall": "the snapshot is installed and the log is reset; the leader has not been notified",
    }
)
