"""A pytest plugin that saves the logs which tests apply to a `State`, into the file that RECORDED_LOGS names."""

import os
import pickle
from collections import defaultdict

import pytest

BYTES_MAX = 100_000  # only the beginning of a log is kept, since it is applied many times

_names: dict[tuple[bytes, ...], str] = {}  # of the first test that has applied each log


@pytest.fixture(autouse=True)
def record_logs(request, monkeypatch):
    from tests.kvstore.state.support import State  # only now, so that pytest can rewrite its assertions

    logs = defaultdict(list)
    sizes = defaultdict(int)
    feed = State.feed

    async def recorded(state, entries):
        for entry in entries:
            sizes[state] += len(entry.data)
            if entry.kind == 0 and sizes[state] <= BYTES_MAX:
                logs[state].append(entry.data)
        await feed(state, entries)

    monkeypatch.setattr(State, "feed", recorded)
    yield
    for log in logs.values():
        _names.setdefault(tuple(log), request.node.nodeid)


def pytest_sessionfinish():
    with open(os.environ["RECORDED_LOGS"], "wb") as file:
        pickle.dump([(name, log) for log, name in _names.items()], file)
