"""Tests the lines of a trace."""

import json

from raft.trace import JsonlTracer


def test_a_line_has_time_node_term_and_fact() -> None:
    lines: list[str] = []
    JsonlTracer(lines.append, lambda: 17).emit(0xAB, 3, "became leader")
    assert [json.loads(line) for line in lines] == [{"ns": 17, "node": "ab", "term": 3, "fact": "became leader"}]
    assert lines[0].endswith("}\n")
