"""The history of a run, history.jsonl: one JSON object per line, in order of time.

    {"process": 3, "type": "invoke", "f": "write", "key": "chaos/0000/1", "value": "7", "time_ns": 81, "revision": 0}
    {"process": 3, "type": "ok", "f": "write", "key": "chaos/0000/1", "value": "7", "time_ns": 95, "revision": 12}

process   the client, which has one operation open at a time. The process "nemesis" records the faults,
          and "programs" the complaints, marks and notes of testbed.py, with the program's name as the key.
type      `invoke`, then `ok`, `fail` or `info`. `fail` means that the operation certainly has no effect and never will,
          because it was rejected before it was proposed. `info` means that the outcome is unknown, as after a timeout,
          a lost connection or a leader change. After an `info`, the client continues under a new process number.
time_ns   the machine's monotonic clock
revision  from the response header; 0 without a response
f, value  the operation, and its value in the invocation and then in the completion:

    read              null, then the value that was read
    write             the value
    cas               [expected, new]; the error `compare` means that the key had another value
    add               the element
    txn               a list of ["append", key, element] and ["r", key, list], in this order; `key` is empty
    increment         the amount, then the sum
    put-ttl           the TTL in seconds
    enqueue           the element
    peek, dequeue     [element, create_revision]
    grant             the requested TTL, then the granted TTL
    keepalive         the TTL, or 0 if the lease does not exist
    lock              the holder's key, and the latest time until which the lock is held
    fenced, bare      the element, then the list
    at                the revision
    watch             see checkers/watch.py
    bind, revoke, unlock, delete, pair, compact, stale

These fields are added where they are known: `member`, `error`, `wrote` (all keys and values of the revision), and `saw`
(the key before the operation, as [value, create_revision, mod_revision, version]).
"""

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

from tests.support.consistency.history import LOW, History, KeyState, Operation, Outcome

NEVER = 2**62
PROGRAMS = "programs"


class Writer:
    """Appends history lines, and flushes each one, so that the file is complete even if the process is killed."""

    def __init__(self, file: TextIO) -> None:
        self._file = file

    def line(self, process: int | str, kind: str, f: str, key: str, value: Any, revision: int = 0, **more: Any) -> None:
        entry = {"process": process, "type": kind, "f": f, "key": key, "value": value}
        entry |= {"time_ns": time.monotonic_ns(), "revision": revision, **more}
        self._file.write(json.dumps(entry) + "\n")
        self._file.flush()


@dataclass(slots=True)
class Call:
    """An operation's invocation together with its outcome."""

    process: int
    f: str
    key: str
    asked: Any
    invoked: int  # ns
    type: str = "info"
    value: Any = None
    returned: int = NEVER
    noticed: int = 0  # when the client gave up waiting; equals `returned` if there was a response
    revision: int = 0
    member: str = ""
    error: str = ""
    saw: list[Any] | None = None  # [value, create_revision, mod_revision, version] of the key, before the operation
    lost: bool = False  # for an unlock: the holder knows that it may have lost the lock earlier
    wrote: dict[str, str | None] | None = None  # every key and value in the revision; None for a deleted key

    @property
    def ok(self) -> bool:
        return self.type == "ok"


def read(path: Path) -> list[dict[str, Any]]:
    """Return the lines of a history file, or an empty list if it is missing. An incomplete last line is ignored."""
    text = path.read_text() if path.exists() else ""
    return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]


def calls(lines: list[dict[str, Any]]) -> list[Call]:
    """Return the clients' calls in order of invocation. A call that never completed has the type `info`."""
    found: list[Call] = []
    pending: dict[int, Call] = {}
    for line in lines:
        process = line["process"]
        if not isinstance(process, int):
            continue
        if line["type"] == "invoke":
            call = Call(process, line["f"], line["key"], line["value"], line["time_ns"], member=line.get("member", ""))
            call.lost = line.get("lost", False)
            call.value = call.asked
            pending[process] = call
            found.append(call)
            continue
        call = pending.pop(process)
        call.type, call.value, call.revision = line["type"], line["value"], line["revision"]
        call.noticed = line["time_ns"]
        call.returned = line["time_ns"] if call.type != "info" else NEVER
        call.error, call.saw, call.wrote = line.get("error", ""), line.get("saw"), line.get("wrote")
    return found


def _state(saw: list[Any] | None) -> KeyState | None:
    return None if saw is None else KeyState(saw[0].encode(), *saw[1:])


def history(found: list[Call]) -> History:
    """Convert the calls to a tests.support.consistency.history.History, for the checkers there.

    A compare-and-set whose comparison failed is a `fail` in the file, but a read to those checkers.
    """
    told = History()
    outcomes = {"ok": Outcome.OK, "fail": Outcome.FAILED, "info": Outcome.UNKNOWN}
    for call in found:
        key = call.key.encode()
        refused = call.error == "compare"
        outcome = Outcome.OK if refused else outcomes[call.type]
        if call.f in ("read", "stale", "at") and outcome is not Outcome.OK:
            continue  # a failed read has no information
        returned = float("inf") if call.returned == NEVER else call.returned / 1e9
        operation = Operation(
            call.f, call.process, call.member, call.invoked / 1e9, returned, outcome, revision=call.revision
        )
        if call.ok and call.wrote:
            operation.wrote = {
                name.encode(): None if value is None else value.encode() for name, value in call.wrote.items()
            }
        elif call.f == "add":
            operation.wrote = {key + f"/{call.asked}".encode(): str(call.asked).encode()}
        elif call.f == "write":
            operation.wrote = {key: call.asked.encode()}
        elif call.f == "cas" and not refused:
            expected, new = call.asked
            operation.wrote = {key: new.encode()}
            # Only a successful cas reports the key's full previous state. Otherwise, use the expected value.
            operation.saw = {key: _state(call.saw) if call.ok else KeyState(expected.encode())}
        elif call.f == "delete":
            operation.saw = {key: _state(call.saw)} if call.ok else {}
            operation.wrote = {key: None} if call.saw is not None or not call.ok else {}
        elif call.f in ("keepalive", "unlock"):
            operation.stale = True  # a forwarded keep-alive reports the revision of the forwarding member
        elif call.f in ("stale", "at"):
            operation.stale = True  # the read is valid for some revision, not necessarily the latest
            operation.revision = call.asked if call.f == "at" else call.revision
            operation.saw = {key: _state(call.saw)}
        elif call.f == "cas" or (call.f == "read" and key.startswith(LOW)):
            operation.saw = {key: _state(call.saw)}
        told.operations.append(operation)
    return told
