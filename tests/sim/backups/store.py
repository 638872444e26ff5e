"""An in-memory object store with faults. It replaces ObjectDriver, so Bucket's timeouts and retries are real."""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, final

from kvstore.backup.complete.drivers import Forbidden, Missing, Stored, TimedOut, Transient
from raft.testing.loop import SECOND
from tests.sim.backups.threads import Threads
from tests.sim.member.environment import Environment

CALLS: Final = ("put", "get", "list", "delete")
FAULTS: Final = ("hang", "late", "repeat", "forbidden", "slow")
LATE_SECONDS: Final = 30.0  # how long after its timeout a request may still take effect
# Upload times assume this size for every archive, because real sizes vary between runs of the same seed.
_ARCHIVE_BYTES: Final = 20_000

# A function that is called in the requesting process with a path and its data (None for a delete). It returns another
# function, which applies the change.
Change = Callable[[str, bytes | None], Callable[[], None]]


@final
class Store:
    def __init__(self, env: Environment, threads: Threads, change: Change) -> None:
        self.objects: dict[str, bytes] = {}
        self._env = env
        self._threads = threads
        self._change = change
        self._rng = env.options.stream("store")
        self._faults: list[tuple[str, list[str], float, float]] = []  # kind, calls, probability, end time
        self._troubled_until = dict.fromkeys(CALLS, 0.0)

    def troubled_until(self, *calls: str) -> float:
        """Return the time after which these calls are free of faults, and no request is still delayed by one."""
        return max([self._troubled_until[call] for call in calls])

    def begin_fault(self) -> None:
        rng = self._rng
        kind, calls = rng.choice(FAULTS), rng.choice([["put"], rng.sample(CALLS, rng.choice([1, 2, 4]))])
        probability, until = rng.choice([0.3, 0.8, 1.0]), self._threads.monotonic() + rng.log_uniform(2, 40)
        self._faults.append((kind, calls, probability, until))
        for call in calls:
            self._troubled_until[call] = max(self._troubled_until[call], until)
        self._env.note("store", f"{kind} {'/'.join(calls)} with probability {probability} until {until:.1f}")

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        data = pieces if isinstance(pieces, bytes) else b"".join(pieces)
        self._call("put", seconds, self._change(path, data), _ARCHIVE_BYTES if path.endswith(".db") else len(data))

    def get(self, path: str, offset: int, seconds: float) -> Iterator[bytes]:
        data = self._call("get", seconds, partial(self.objects.get, path))
        if data is None:
            raise Missing(f"{path} does not exist")
        yield data[offset : offset + 100]
        if not offset:  # the first try can also fail midway, so that downloads have to resume
            self._call("get", seconds, lambda: None)
        yield data[offset + 100 :]

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        found = self._call("list", seconds, partial(self._below, folder))
        return [one for one in found if "/" not in one.name and one.name > after]

    def folders(self, folder: str, seconds: float) -> list[str]:
        found = self._call("list", seconds, partial(self._below, folder))
        return sorted({name.partition("/")[0] for name, _ in found if "/" in name})

    def delete(self, path: str, seconds: float) -> None:
        self._call("delete", seconds, self._change(path, None))

    def _below(self, folder: str) -> list[Stored]:
        start = f"{folder}/" if folder else ""
        return [Stored(path[len(start) :], len(data)) for path, data in self.objects.items() if path.startswith(start)]

    def _call(self, call: str, deadline: float, effect: Callable[[], Any], size: int = 0) -> Any:
        if self._threads.is_frozen:
            return effect()
        rng, now, sleep = self._rng, self._threads.monotonic(), self._threads.sleep
        active = [kind for kind, calls, p, until in self._faults if now < until and call in calls and rng.chance(p)]
        fault = rng.choice(active) if active else ""
        seconds = rng.log_uniform(0.5, 6) + size / 3000 if fault == "slow" else rng.log_uniform(0.005, 0.1)
        times_out = fault in ("hang", "late") or seconds > deadline
        seconds = deadline if times_out else seconds
        if fault:
            self._env.injected[fault] += 1
            self._troubled_until[call] = max(self._troubled_until[call], now + seconds)
        if fault in ("late", "repeat") and call in ("put", "delete"):
            loop, lands_at = self._env.loop, now + seconds + rng.log_uniform(0.1, LATE_SECONDS)
            loop.at(int(lands_at * SECOND), effect, context=loop.root.context)
        sleep(seconds / 2)
        result = None if times_out or fault == "forbidden" else effect()
        sleep(seconds / 2)
        if times_out:
            raise TimedOut(f"{call} has timed out")
        if fault == "forbidden":
            raise Forbidden(f"{call} is forbidden")
        if fault == "repeat":
            raise Transient(f"the response to {call} was lost")
        return result
