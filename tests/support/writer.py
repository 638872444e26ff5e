"""A background writer that records which puts were acknowledged, and when."""

import itertools
import threading
import time
from dataclasses import dataclass, field

import grpc

from kvstore.pb import rpc_pb2, rpc_pb2_grpc


@dataclass
class Writer:
    """Puts unique keys one at a time, rotating over `stubs`, so that a test can look for each acknowledged key."""

    stubs: list[rpc_pb2_grpc.KVStub]
    number: int
    acknowledged: dict[bytes, bytes] = field(default_factory=dict)
    answered: list[float] = field(default_factory=list)
    failed: list[tuple[float, str]] = field(default_factory=list)
    _stopping: bool = False

    def start(self) -> None:
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping = True
        self._thread.join(30)

    def _run(self) -> None:
        for number in itertools.count():
            if self._stopping:
                return
            stub = self.stubs[number % len(self.stubs)]
            key = b"load/%d/%d" % (self.number, number)
            value = b"%d" % number
            try:
                stub.Put(rpc_pb2.PutRequest(key=key, value=value), timeout=10)
            except grpc.RpcError as error:
                self.failed.append((time.monotonic(), f"{error.code().name}: {error.details()}"))
            else:
                self.acknowledged[key] = value
                self.answered.append(time.monotonic())
            time.sleep(0.002)


def gap(times: list[float]) -> float:
    """Return the longest time between two consecutive responses, in seconds."""
    return max([later - earlier for earlier, later in itertools.pairwise(times)], default=0.0)
