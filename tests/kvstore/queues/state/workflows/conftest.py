"""A store with a worker. After each test, its counters must match its rows, and other members must agree with it."""

import pytest

from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel
from tests.kvstore.queues.state.workflows.support import Runs, assert_counters_match


@pytest.fixture
def level():
    return levels.NEWEST


@pytest.fixture
async def runs(tmp_path, monkeypatch, level):
    """It requests `monkeypatch` so that the limits that a test has changed also apply to the other members."""
    made = Runs(tmp_path)
    try:
        await made.must(FeatureLevel(level=level))
        await made.work(100)
        yield made
        assert_counters_match(made.store)
        await made.assert_members_agree()
    finally:
        made.state.close()
