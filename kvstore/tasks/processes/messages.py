"""The messages between a worker and its child process.

The worker first sends a `Setup`. For each attempt it then sends a `LoadRequest`, to which the child responds with
`Loaded` or a `Failure`, and a `Run`. During the run, the child sends any number of progress texts and `Outage`s, and
finally a `Finished`.
"""

import copyreg
import pickle
import struct
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from kvstore.client.calls.idempotency import Limits
from kvstore.client.commits import txn_field
from kvstore.common.transactions import txn_of
from kvstore.pb.tasks_pb2 import Suspension, TaskCompleteRequest
from kvstore.tasks.attempt.group_results import GroupResult
from kvstore.tasks.attempt.outcome import Failure, Outcome, Success

LENGTH: Final = struct.Struct("!Q")  # the length prefix of each message


@dataclass(frozen=True, slots=True)
class Setup:
    preparation: dict[str, Any]  # multiprocessing's data for reproducing the worker's main module and argv
    initializer: bytes  # a pickled function or None
    entry_point: bytes  # a pickled function that returns the app, or None
    is_worker_isolated: bool
    hook_modules: Sequence[str]
    endpoints: str | Sequence[str]


@dataclass(frozen=True, slots=True)
class Loaded:
    """Reports that the child has imported the task function, and waits for a `Run`."""


@dataclass(frozen=True, slots=True)
class Run:
    task: bytes  # an encoded Task
    number: int  # the attempt's number, starting at 1
    token: int  # the attempt's fencing token
    results: Sequence[GroupResult]
    limits: Limits
    trace_context: dict[str, str]


@dataclass(frozen=True, slots=True)
class Stopping:
    """Tells a child that runs a workflow that the worker is stopping. It is the only message during a run."""


@dataclass(frozen=True, slots=True)
class Outage:
    """Reports that a client call inside the task function has to wait for the cluster."""


@dataclass(frozen=True, slots=True)
class Finished:
    outcome: bytes | Failure  # a success is an encoded TaskCompleteRequest
    memory: int  # the child's resident bytes


def _suspension(encoded: bytes) -> Suspension:
    return Suspension.FromString(encoded)


# A `Failure` may hold this message, and pickle cannot find generated classes by their names.
copyreg.pickle(Suspension, lambda message: (_suspension, (message.SerializeToString(),)))


def encode(message: object) -> bytes:
    data = pickle.dumps(message)
    return LENGTH.pack(len(data)) + data


def pack_outcome(outcome: Outcome) -> bytes | Failure:
    """Return a form of the outcome that can be pickled."""
    if isinstance(outcome, Failure):
        return replace(outcome, exception=None)
    request = TaskCompleteRequest(
        result=outcome.result, tasks=outcome.tasks, received_signals=outcome.received_signals, **txn_field(outcome.txn)
    )
    return request.SerializeToString()


def unpack_outcome(packed: bytes | Failure) -> Outcome:
    if isinstance(packed, Failure):
        return packed
    request = TaskCompleteRequest.FromString(packed)
    received_signals = request.received_signals if request.HasField("received_signals") else None
    return Success(request.result, txn_of(request), request.tasks, received_signals)
