"""Shrinks sizes that have no setting, so that a small run takes the code's paths for large data."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Final
from unittest.mock import patch

from kvstore.store.replica import _watch_limits
from tests.sim.member.options import Options

_WATCHES: Final = {
    "response_bytes_max": 300,
    "stream_bytes_max": 600,
    "stream_bytes_resume": 200,
    "deliveries_max": 3,
    "recent_bytes_max": 500,
    "recent_events_max": 5,
    "catch_up_bytes": 300,
    "catch_up_revisions": 4,
}
_KNOBS: Final = {
    "kvstore.store.replica._watch_limits": lambda config: replace(_watch_limits(config), **_WATCHES),
    "kvstore.store.data.snapshots.sharing.PIECE_BYTES": 2048,
    "kvstore.store.state.mvcc.deletes.BIG_DELETE": 1,
    "kvstore.store.state.mvcc.deletes._CHUNK": 1,
    "kvstore.store.state.mvcc.group.deletion_writer.FILE_KEYS_MIN": 1,
    "kvstore.store.leases.schedule.SILENCE_SECONDS_MIN": 0.0,  # short leases get checkpoints, as long ones do
}


@contextmanager
def knobs(options: Options) -> Iterator[None]:
    with ExitStack() as stack:
        for name, value in _KNOBS.items():
            if "small_limits" in options.kinds and options.stream(name).chance(0.8):
                stack.enter_context(patch(name, value))
        yield
