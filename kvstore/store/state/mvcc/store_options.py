"""The settings of a store. Most exist so that tests and the simulator can replace a part or lower a limit."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from kvstore.common.memory_budget import ResponseBudget
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine, open_read_only
from kvstore.store.state.mvcc.slices import MONOTONIC, SLICE_NS, Clock


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreOptions:
    slice_ns: int = SLICE_NS  # how long work may hold the event loop before it pauses
    clock: Clock = MONOTONIC  # only decides when to pause
    engine: Callable[[Path], Engine] = Engine  # opens the database; the simulator uses an in-memory engine
    count_walked_min: int = 5_000  # counts of fewer keys are not cached
    large_bytes: int = schema.LARGE_BYTES  # tests use a smaller number
    peek: Callable[[Path], Engine] = open_read_only  # opens an engine read-only
    responses: ResponseBudget = field(default_factory=ResponseBudget)  # shared with the RPC server
