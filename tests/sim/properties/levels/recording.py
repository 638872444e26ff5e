"""A pytest plugin that saves the logs which tests apply to an empty store, into the file that RECORDED_LOGS names."""

import os
import pickle
from itertools import accumulate

import pytest

from kvstore.store.state.applier import COMMAND, Applier

# Only the beginning of a log is kept, since it is applied many times.
ENTRIES_MAX = 500
BYTES_MAX = 300_000

_names: dict[tuple[bytes, ...], str] = {}  # of the first test that has applied each log


@pytest.fixture(autouse=True)
def record_logs(request, monkeypatch):
    logs = {}
    apply = Applier.apply

    async def recorded(applier, entries):
        if applier.applied_index == 0:
            logs[applier] = []
        await apply(applier, entries)
        if applier in logs:
            logs[applier] += [entry.data for entry in entries if entry.kind == COMMAND]

    monkeypatch.setattr(Applier, "apply", recorded)
    yield
    for log in logs.values():
        count = sum(size <= BYTES_MAX for size in accumulate(map(len, log[:ENTRIES_MAX])))
        if count:
            _names.setdefault(tuple(log[:count]), request.node.nodeid)


def pytest_sessionfinish():
    with open(os.environ["RECORDED_LOGS"], "wb") as file:
        pickle.dump(_names, file)
