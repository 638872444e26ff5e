"""The checker for the grpcio client. It has the same input and output as `go/main.go`."""

import collections
import itertools
import json
import queue
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import grpc

from kvstore.pb import kv_pb2, rpc_pb2, rpc_pb2_grpc

OPTIONS = [("grpc.max_receive_message_length", -1), ("grpc.use_local_subchannel_pool", 1)]


class Wrong(Exception):
    """A response differs from the expected one."""


class Task(SimpleNamespace):
    """The parameters of a check, as `go/main.go` describes them."""

    prefix: str
    count: int
    size: int

    def key(self, number: int) -> bytes:
        return f"{self.prefix}{number:05}".encode()

    @property
    def all(self) -> dict[str, bytes]:
        """The `key` and `range_end` of a request that covers all the test data."""
        return {"key": self.prefix.encode(), "range_end": self.prefix[:-1].encode() + bytes([ord(self.prefix[-1]) + 1])}

    def fits(self, pair: kv_pb2.KeyValue) -> None:
        """Raise Wrong unless the value is the key, repeated and truncated to `size` bytes."""
        if pair.value != (pair.key * (self.size // len(pair.key) + 1))[: self.size]:
            raise Wrong(f"{pair.key!r} has the wrong bytes, {len(pair.value)} of them")


def read(task: Task, channel: grpc.Channel) -> None:
    """Read all the test data in one response, and check it."""
    answer = rpc_pb2_grpc.KVStub(channel).Range(rpc_pb2.RangeRequest(**task.all), timeout=task.seconds)
    if [pair.key for pair in answer.kvs] != [task.key(number) for number in range(task.count)] or answer.more:
        raise Wrong(f"{len(answer.kvs)} keys of {answer.count}, more: {answer.more}")
    for pair in answer.kvs:
        task.fits(pair)


def watch_past(task: Task, channel: grpc.Channel) -> None:
    """Check that a watch from a past revision receives all the test data, and then a new write."""
    kv = rpc_pb2_grpc.KVStub(channel)
    oldest = rpc_pb2.RangeRequest(**task.all, sort_target="CREATE", sort_order="ASCEND", limit=1)
    first = kv.Range(oldest, timeout=task.seconds).kvs[0]
    requests: queue.SimpleQueue[rpc_pb2.WatchRequest | None] = queue.SimpleQueue()
    create = rpc_pb2.WatchCreateRequest(**task.all, start_revision=first.create_revision)
    requests.put(rpc_pb2.WatchRequest(create_request=create))
    answers = rpc_pb2_grpc.WatchStub(channel).Watch(iter(requests.get, None), timeout=task.seconds)
    seen: set[bytes] = set()
    latest = 0
    for event in (event for answer in answers for event in answer.events):
        task.fits(event.kv)
        seen.add(event.kv.key)
        if len(seen) == task.count and not latest:
            put = rpc_pb2.PutRequest(key=first.key, value=first.value)
            latest = kv.Put(put, timeout=task.seconds).header.revision
        if latest and event.kv.mod_revision >= latest:
            break
    else:
        raise Wrong("the watch ended")
    requests.put(None)


CHECKS: dict[str, Callable[[Task, grpc.Channel], None]] = {"read": read, "watch-past": watch_past}


def main() -> None:
    task = Task(**{"clients": 1, "together": 1, "times": 1, "seconds": 60, **json.loads(sys.argv[1])})

    def call(number: int) -> list[str]:
        """Run the check `times` times, and return the error of each run, or an empty string for a success."""
        results = []
        for _ in range(task.times):
            try:
                CHECKS[task.check](task, channels[number % task.clients])
                results.append("")
            except (grpc.RpcError, Wrong) as error:
                results.append(error.details() if isinstance(error, grpc.Call) else str(error))
        return results

    began = time.monotonic()
    targets = itertools.cycle(endpoint.removeprefix("http://") for endpoint in task.endpoints)
    channels = [grpc.insecure_channel(next(targets), OPTIONS) for _ in range(task.clients)]
    with ThreadPoolExecutor(task.clients * task.together) as threads:
        errors = collections.Counter(itertools.chain(*threads.map(call, range(task.clients * task.together))))
    done = errors.pop("", 0)
    print(json.dumps({"check": task.check, "done": done, "seconds": time.monotonic() - began, "errors": errors}))


if __name__ == "__main__":
    main()
