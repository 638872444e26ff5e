"""A tracer that writes the events that the core reports.

The core never logs. It emits one event ("fact") at each state change to its tracer, if it has one.
"""

import json
from collections.abc import Callable

from raft.core.ports import Tracer
from raft.runtime import Clock
from raft.types import NodeId, Term


class JsonlTracer(Tracer):
    """Writes each event as one line of JSON with its time: {"ns":..,"node":"1","term":3,"fact":".."}."""

    def __init__(self, write: Callable[[str], object], clock: Clock) -> None:
        """`write` gets one line with its newline, as a file's `write` does; `clock` is Runtime.clock."""
        self._write = write
        self._clock = clock

    def emit(self, node_id: NodeId, term: Term, fact: str) -> None:
        record = {"ns": self._clock(), "node": f"{node_id:x}", "term": term, "fact": fact}
        self._write(json.dumps(record, separators=(",", ":")) + "\n")
