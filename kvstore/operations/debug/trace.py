"""Reads traces of members (--raft-trace) and of the simulator into one list of events, in the order of time.

    {"ns":12442681706703,"node":"ec13","term":1,"fact":"became leader"}      a member; JSON, one event per line
         10.101   n3 vote   C  t4 0/0/0/0/0   asks n1 n2 ...                 the simulator; virtual milliseconds

Members on the same machine have the same monotonic clock, so their traces can be read together. Their times count from
the first event.
"""

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

# The time, the node and the text, as shown above.
_SIMULATOR_LINE: Final = re.compile(r"\s*(\d+\.\d+)\s+(\S+)\s+(\S.*)")


@dataclass(frozen=True, slots=True)
class Event:
    ms: float
    node: str  # "n" followed by the node's id
    text: str


def read_trace(paths: Iterable[Path]) -> tuple[list[Event], int]:
    """Return all events in time order, and the number of lines that could not be parsed. Raises OSError."""
    member_events: list[Event] = []
    simulator_events: list[Event] = []
    unparsed = 0
    for path in paths:
        with path.open(encoding="utf-8", errors="replace") as file:
            for line in file:
                if not line.strip():
                    continue
                if event := _member_event(line):
                    member_events.append(event)
                elif event := _simulator_event(line):
                    simulator_events.append(event)
                else:
                    unparsed += 1

    start = min([event.ms for event in member_events], default=0.0)
    events = simulator_events + [replace(event, ms=event.ms - start) for event in member_events]
    return sorted(events, key=lambda event: event.ms), unparsed


def chosen(
    events: list[Event], nodes: list[str], first_ms: float, last_ms: float | None, words: list[str]
) -> list[Event]:
    """Return the events from `first_ms` to `last_ms` that contain all `words`.

    nodes: the ids, or prefixes of ids, of the nodes to include. An empty list includes all nodes.
    """
    if nodes:
        known = {event.node for event in events}
        selected: set[str] = set()
        for name in nodes:
            selected |= _nodes_named(name, known)
        events = [event for event in events if event.node in selected]
    if last_ms is not None:
        events = [event for event in events if event.ms <= last_ms]
    for word in words:
        events = [event for event in events if word in event.text]
    return [event for event in events if event.ms >= first_ms]


def _nodes_named(name: str, known: set[str]) -> set[str]:
    """Return the node with this id, or else all nodes whose ids begin with it."""
    name = "n" + name.removeprefix("n")
    if name in known:
        return {name}
    return {node for node in known if node.startswith(name)}


def _member_event(line: str) -> Event | None:
    if not line.startswith("{"):
        return None
    try:
        fact = json.loads(line)
        return Event(fact["ns"] / 1e6, f"n{fact['node']}", f"t{fact['term']} {fact['fact']}")
    except ValueError, KeyError, TypeError:
        return None  # the line was truncated when the member exited


def _simulator_event(line: str) -> Event | None:
    match = _SIMULATOR_LINE.match(line)
    if match is None:
        return None
    ms, node, text = match.groups()
    return Event(float(ms), node, text.rstrip())
