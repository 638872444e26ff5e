"""The destination and its faults: an in-memory object store, or a real folder that each member has mounted.

Both replace a driver, so Bucket's timeouts and retries are real.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, final

from kvstore.operations.backup.complete.drivers import (
    Driver,
    FolderDriver,
    Forbidden,
    Missing,
    Stored,
    TimedOut,
    Transient,
)
from raft.testing.loop import SECOND
from tests.sim.member.environment import Environment
from tests.sim.member.threads import Threads

CALLS: Final = ("put", "get", "list", "delete")
FAULTS: Final = ("hang", "late", "repeat", "forbidden", "slow")
FOLDER_FAULTS: Final = ("hang", "forbidden", "slow")
FOLDER: Final = "production"  # the destination in the share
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
        self.share = env.path / "share" if env.options.stream("share").chance(0.5) else None
        self.url = self.url_through(self.share)  # as the operator sees it
        self.env = env
        self._threads = threads
        self.change = change
        self._rng = env.options.stream("store")
        self._faults: list[tuple[str, list[str], float, float]] = []  # kind, calls, probability, end time
        self._troubled_until = dict.fromkeys(CALLS, 0.0)

    def url_through(self, mount: Path | None) -> str:
        return (mount / FOLDER).as_uri() if mount and self.share else "s3://bucket"

    def read(self, path: str) -> bytes | None:
        if self.share is None:
            return self.objects.get(path)
        return file.read_bytes() if (file := self.share / FOLDER / path).exists() else None

    def write(self, path: str, data: bytes | None) -> None:
        """Replace a file, or delete it if `data` is None."""
        if self.share is None:
            self.objects.pop(path, None) if data is None else self.objects.update({path: data})
        elif data is None:
            (self.share / FOLDER / path).unlink(missing_ok=True)
        else:
            (self.share / FOLDER / path).write_bytes(data)

    def folder_driver(self, root: Path, check: Callable[[], None] | None) -> Driver:
        """Replaces FolderDriver. Faults affect the members' shippers and jobs, which are those that pass a check."""
        return _Mount(self, root, check) if check and root.name == FOLDER else FolderDriver(root, check)

    def troubled_until(self, *calls: str) -> float:
        """Return the time after which these calls are free of faults, and no request is still delayed by one."""
        return max([self._troubled_until[call] for call in calls])

    def begin_fault(self) -> None:
        rng = self._rng
        kind = rng.choice(FOLDER_FAULTS if self.share else FAULTS)
        calls = rng.choice([["put"], rng.sample(CALLS, rng.choice([1, 2, 4]))])
        probability = rng.choice([0.3, 0.8, 1.0])
        until = self._threads.monotonic() + rng.log_uniform(2, 40)
        self._faults.append((kind, calls, probability, until))
        for call in calls:
            self._troubled_until[call] = max(self._troubled_until[call], until)
        self.env.note("store", f"{kind} {'/'.join(calls)} with probability {probability} until {until:.1f}")

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        data = pieces if isinstance(pieces, bytes) else b"".join(pieces)
        self.call("put", seconds, self.change(path, data), _ARCHIVE_BYTES if path.endswith(".db") else len(data))

    def get(self, path: str, offset: int, seconds: float) -> Iterator[bytes]:
        data = self.call("get", seconds, partial(self.objects.get, path))
        if data is None:
            raise Missing(f"{path} does not exist")
        yield data[offset : offset + 100]
        if not offset:  # the first try can also fail midway, so that downloads have to resume
            self.call("get", seconds, lambda: None)
        yield data[offset + 100 :]

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        found = self.call("list", seconds, partial(self._below, folder))
        return [one for one in found if "/" not in one.name and one.name > after]

    def folders(self, folder: str, seconds: float) -> list[str]:
        found = self.call("list", seconds, partial(self._below, folder))
        return sorted({name.partition("/")[0] for name, _ in found if "/" in name})

    def delete(self, path: str, seconds: float) -> None:
        self.call("delete", seconds, self.change(path, None))

    def _below(self, folder: str) -> list[Stored]:
        start = f"{folder}/" if folder else ""
        return [Stored(path[len(start) :], len(data)) for path, data in self.objects.items() if path.startswith(start)]

    def call(self, call: str, deadline: float, effect: Callable[[], Any], size: int = 0) -> Any:
        if self._threads.is_frozen:
            return effect()
        rng = self._rng
        now = self._threads.monotonic()
        sleep = self._threads.sleep
        active = [kind for kind, calls, p, until in self._faults if now < until and call in calls and rng.chance(p)]
        fault = rng.choice(active) if active else ""
        seconds = rng.log_uniform(0.5, 6) + size / 3000 if fault == "slow" else rng.log_uniform(0.005, 0.1)
        times_out = fault in ("hang", "late") or seconds > deadline
        seconds = deadline if times_out else seconds
        if fault:
            self.env.injected[fault] += 1
            self._troubled_until[call] = max(self._troubled_until[call], now + seconds)
        if fault in ("late", "repeat") and call in ("put", "delete"):
            loop = self.env.loop
            lands_at = now + seconds + rng.log_uniform(0.1, LATE_SECONDS)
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


@final
class _Mount:
    """The real driver, behind the store's faults. While the share is unmounted, the path leads to another folder."""

    def __init__(self, store: Store, root: Path, check: Callable[[], None]) -> None:
        self._store = store
        self._root = root
        self._real = FolderDriver(root, check)
        self.get = self._real.get

    def put(self, path: str, pieces: bytes | Iterable[bytes], chunk_bytes: int, seconds: float) -> None:
        data = pieces if isinstance(pieces, bytes) else b"".join(pieces)
        self._write("put", path, data, partial(self._real.put, path, data, chunk_bytes, seconds), seconds)

    def delete(self, path: str, seconds: float) -> None:
        self._write("delete", path, None, partial(self._real.delete, path, seconds), seconds)

    def files(self, folder: str, after: str, seconds: float) -> list[Stored]:
        return self._store.call("list", seconds, partial(self._real.files, folder, after, seconds))

    def folders(self, folder: str, seconds: float) -> list[str]:
        return self._store.call("list", seconds, partial(self._real.folders, folder, seconds))

    def _write(self, call: str, path: str, data: bytes | None, write: Callable[[], None], seconds: float) -> None:
        record = self._store.change(path, data)

        def effect() -> None:
            write()
            if self._root.parent.resolve() == self._store.share:
                record()
            elif data is not None:
                self._store.env.complain(f"{path} was stored on a member's own disk in place of the share")

        self._store.call(call, seconds, effect)
