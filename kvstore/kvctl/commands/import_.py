"""`kvctl import`: load a directory or a JSON Lines file, and resume after an interruption.

An input line is the object that `kvctl get -w json` prints for a key: {"key": BASE64, "value": BASE64, ...}.
Hand-written files may use {"key_utf8": TEXT, "value_utf8": TEXT} instead. Other fields are ignored.

A journal records each imported file as one JSON line and is deleted when the import completes. An incomplete line is
ignored. An entry is valid only if the cluster is the same, the file has the same size and modification time, and the
key still has that revision or a newer one. So a new cluster at the same addresses receives all files, and a deleted key
is put again.
"""

import asyncio
import base64
import binascii
import fcntl
import hashlib
import json
import os
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any, Final, TypeVar

import typer

from kvstore.cli.progress import Progress
from kvstore.client import errors
from kvstore.client.types import KeyValue, prefix_end
from kvstore.kvctl.failures import ExitCode, Failure, LeftOut, explain
from kvstore.kvctl.formats import base64_text, size, write, write_json
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import WriteOut
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client import Client


FORMAT: Final = 1

REQUEST_BYTES_MAX: Final = 1536 * 1024  # the server's default --max-request-bytes
REQUEST_OVERHEAD_BYTES: Final = 64  # of a put request, besides key and value
PAGE_KEYS: Final = 10_000
BACKOFF_SECONDS_MAX: Final = 2.0

R = TypeVar("R")


@dataclass(frozen=True, slots=True)
class Item:
    name: str  # for messages and the journal: a relative path, or "line N"
    key: bytes
    size: int  # bytes of the value
    mtime_ns: int
    load: Callable[[], bytes]  # the value; raises OSError


def scan_folder(root: Path, prefix: bytes, left_out: LeftOut) -> Iterator[Item]:
    """Yield the files in path order, skipping symbolic links and unreadable entries."""

    def refuse(error: OSError) -> None:
        left_out.add(os.path.relpath(error.filename or root, root), error.strerror or str(error))

    for folder, folders, files in os.walk(root, onerror=refuse):
        folders.sort()
        for name in sorted([*files, *(f for f in folders if os.path.islink(os.path.join(folder, f)))]):
            path = os.path.join(folder, name)
            relative = os.path.relpath(path, root)
            try:
                status = os.lstat(path)
            except OSError as error:
                left_out.add(relative, error.strerror or str(error))
                continue
            if stat.S_ISREG(status.st_mode):
                key = prefix + os.fsencode(relative)
                yield Item(relative, key, status.st_size, status.st_mtime_ns, Path(path).read_bytes)
            else:
                left_out.add(relative, "a symbolic link" if stat.S_ISLNK(status.st_mode) else "not a regular file")


def scan_lines(file: Path, prefix: bytes, left_out: LeftOut) -> Iterator[Item]:
    """Yield one item per line, with `prefix` prepended to its key."""
    mtime_ns = file.stat().st_mtime_ns
    with file.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            if not line.strip():
                continue
            try:
                key, value = decode_line(line)
            except ValueError as error:
                left_out.add(f"line {number}", str(error))
                continue
            yield Item(f"line {number}", prefix + key, len(value), mtime_ns, lambda value=value: value)  # type: ignore[misc]


@dataclass(frozen=True, slots=True)
class Entry:
    size: int
    mtime_ns: int
    revision: int


def default_path(source: Path, prefix: bytes) -> Path:
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    digest = hashlib.sha256(os.fsencode(source.resolve()) + b"\0" + prefix).hexdigest()[:16]
    return Path(state, "kvctl", f"import-{digest}.jsonl")


class Journal:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file: IO[bytes] = open(path, "a+b")  # noqa: SIM115 - closed by close()
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise Failure(
                f"{path}: another import of the same files is running; wait for it, or use another --journal"
            ) from None

    def load(self, cluster_id: int, resume: bool) -> dict[str, Entry]:
        """Return the entries by name. The journal is reset without `resume`, or if its cluster or format differs."""
        self._file.seek(0)
        lines = [record for record in map(_record, self._file) if record is not None]
        if resume and lines and lines[0].get("format") == FORMAT and lines[0].get("cluster_id") == cluster_id:
            # The last line may be incomplete: the next one must not continue it.
            self._file.write(b"\n")
            return {r["name"]: Entry(r["size"], r["mtime_ns"], r["revision"]) for r in lines[1:] if "revision" in r}
        self._file.truncate(0)
        self._write({"format": FORMAT, "cluster_id": cluster_id})
        return {}

    def add(self, name: str, entry: Entry) -> None:
        self._write({"name": name, "size": entry.size, "mtime_ns": entry.mtime_ns, "revision": entry.revision})

    def _write(self, record: dict[str, str | int]) -> None:
        self._file.write(json.dumps(record).encode() + b"\n")
        self._file.flush()

    def close(self, finished: bool) -> None:
        if finished:
            self.path.unlink(missing_ok=True)
        self._file.close()


def _record(line: bytes) -> dict[str, Any] | None:
    try:
        record = json.loads(line)
    except ValueError:
        return None
    return record if isinstance(record, dict) else None


async def import_(
    session: Session,
    source: Annotated[Path, typer.Argument(metavar="SRC", help="A directory, or a JSON Lines file.")],
    prefix: Annotated[
        str, typer.Option("--prefix", help="Prefix to prepend to each file's path to form its key, such as site/.")
    ],
    concurrency: Annotated[int, typer.Option(min=1, max=1024, help="Number of concurrent puts.")] = 32,
    retry_for: Annotated[str, typer.Option(help="How long to retry a put while the cluster is unavailable.")] = "5m",
    max_request_bytes: Annotated[
        int, typer.Option(help="Skip files whose request would exceed this size.")
    ] = REQUEST_BYTES_MAX,
    resume: Annotated[
        bool, typer.Option("--resume/--no-resume", help="Skip files that an interrupted import already put.")
    ] = True,
    journal: Annotated[
        Path | None,
        typer.Option(help="File that records the import's progress.", show_default="under ~/.local/state/kvctl"),
    ] = None,
    acked: Annotated[
        Path | None, typer.Option(help="File in which to log each acknowledged put and its revision.")
    ] = None,
) -> None:
    """Import every file of a directory, or every line of a JSON Lines file, under a prefix.

    After an interruption, run the same command again to resume. Other clients must not write under the prefix during
    the import, because a put that gets no response is retried.

    Symbolic links and files that are too large or unreadable are skipped. They are listed on stderr, and the exit code
    is 5.

    Examples:

    kvctl import ./site --prefix site/

    kvctl import backup.jsonl --prefix ''
    """
    retry_seconds = seconds(retry_for, "--retry-for")
    if not source.exists():
        raise Failure(f"{source}: no such file or directory; check the path")
    raw_prefix = os.fsencode(prefix)
    left_out = LeftOut()
    scan = scan_folder if source.is_dir() else scan_lines
    total = sum(1 for _ in scan_folder(source, raw_prefix, LeftOut(quiet=True))) if source.is_dir() else None
    book = Journal(journal or default_path(source, raw_prefix))
    finished = False
    try:
        with _create(acked) as acked_file:
            async with session.client() as client:
                run = Import(client, book, acked_file, left_out, retry_seconds, max_request_bytes)
                await run.prepare(raw_prefix, resume)
                with Progress("import", total) as progress:
                    await run.put_all(scan(source, raw_prefix, left_out), concurrency, progress)
        finished = True
    except errors.ClientError as error:
        failure = explain(error)
        note = f"{run.tally()}; run the same command again to continue"
        raise Failure(f"{failure}; {note}", failure.code) from None
    finally:
        book.close(finished)
    if session.write_out is WriteOut.JSON:
        write_json({"acknowledged": run.acknowledged, "resumed": run.resumed, "left_out": left_out.reasons})
    else:
        write(run.tally())
    if left_out.reasons:
        raise Failure(f"{len(left_out.reasons)} files or lines were skipped, see above", ExitCode.PARTIAL)


def _create(file: Path | None) -> IO[bytes]:
    return (file or Path(os.devnull)).open("wb")


@dataclass(slots=True)
class Import:
    client: "Client"
    book: Journal
    acked_file: IO[bytes]
    left_out: LeftOut
    retry_seconds: float  # how long each put is retried
    request_bytes_max: int
    acknowledged: int = 0
    acknowledged_bytes: int = 0
    resumed: int = 0  # acknowledged items that an earlier run put
    done: dict[str, Entry] = field(default_factory=dict)  # journal entries of earlier runs
    revisions: dict[bytes, int] = field(default_factory=dict)  # current mod revisions in the cluster

    def tally(self) -> str:
        resumed = f", {self.resumed} of them by an earlier run" if self.resumed else ""
        return f"acknowledged {self.acknowledged} ({size(self.acknowledged_bytes)}){resumed}"

    async def prepare(self, prefix: bytes, resume: bool) -> None:
        """Load the journal, and find out which of its keys the cluster still has."""
        first = await self._with_retries(lambda: self.client.get(prefix, prefix=True, limit=1, keys_only=True))
        self.done = self.book.load(first.header.cluster_id, resume)
        if self.done:
            self.revisions = {kv.key: kv.mod_revision async for kv in self._keys(prefix)}

    async def _keys(self, prefix: bytes) -> AsyncIterator[KeyValue]:
        key, end = prefix or b"\0", prefix_end(prefix)
        while True:
            page = await self._with_retries(
                lambda key=key: self.client.get(key, end, limit=PAGE_KEYS, keys_only=True)  # type: ignore[misc]
            )
            for kv in page.kvs:
                yield kv
            if not page.more:
                return
            key = page.kvs[-1].key + b"\0"

    async def put_all(self, items: Iterator[Item], concurrency: int, progress: Progress) -> None:
        """The workers share the iterator, so at most `concurrency` values are in memory."""

        async def worker() -> None:
            for item in items:
                await self._import(item)
                progress.advance()

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(concurrency):
                    group.create_task(worker())
        except BaseExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _import(self, item: Item) -> None:
        if not item.key:
            self.left_out.add(item.name, "an empty key")
            return
        done = self.done.get(item.name)
        if (
            done is not None
            and (done.size, done.mtime_ns) == (item.size, item.mtime_ns)
            and self.revisions.get(item.key, 0) >= done.revision
        ):
            self.resumed += 1
            self._acknowledge(item, done.revision)
            return
        if len(item.key) + item.size + REQUEST_OVERHEAD_BYTES > self.request_bytes_max:
            self.left_out.add(item.name, f"{item.size} bytes are over the request limit of {self.request_bytes_max}")
            return
        try:
            value = item.load()
            result = await self._with_retries(lambda: self.client.put(item.key, value))
        except errors.RequestTooLarge:
            self.left_out.add(item.name, f"{item.size} bytes are over the server's request limit")
        except OSError as error:
            self.left_out.add(item.name, error.strerror or str(error))
        else:
            revision = result.header.revision
            self.book.add(item.name, Entry(item.size, item.mtime_ns, revision))
            self._acknowledge(item, revision)

    async def _with_retries(self, call: Callable[[], Awaitable[R]]) -> R:
        """Retry `call` while the cluster is unavailable or overloaded, or the outcome is unknown.

        The client never retries a write with an unknown outcome. This command can, because its puts are idempotent: the
        same file always yields the same key and value.
        """
        import tenacity

        async for attempt in tenacity.AsyncRetrying(
            retry=tenacity.retry_if_exception(_is_transient),
            wait=tenacity.wait_random_exponential(multiplier=0.1, max=BACKOFF_SECONDS_MAX),
            stop=tenacity.stop_after_delay(self.retry_seconds),
            reraise=True,
        ):
            with attempt:
                return await call()
        raise AssertionError("tenacity ends with a result or an exception")

    def _acknowledge(self, item: Item, revision: int) -> None:
        self.acknowledged += 1
        self.acknowledged_bytes += item.size
        record = {"name": item.name, "key": base64_text(item.key), "revision": revision}
        self.acked_file.write(json.dumps(record).encode() + b"\n")
        self.acked_file.flush()


def _is_transient(error: BaseException) -> bool:
    if not isinstance(error, errors.ClientError) or isinstance(error, errors.NoSpace):
        return False
    return error.outcome_unknown or isinstance(error, errors.Unavailable | errors.Overloaded)


def decode_line(line: bytes) -> tuple[bytes, bytes]:
    """Return (key, value). Raises ValueError with a message for the user."""
    try:
        record = json.loads(line)
    except ValueError as error:
        raise ValueError(f"not JSON: {error}") from None
    if not isinstance(record, dict):
        raise ValueError("not an object with key and value")
    if "key" not in record and "key_utf8" not in record:
        raise ValueError('neither "key" (base64) nor "key_utf8"')
    return _field(record, "key"), _field(record, "value")


def _field(record: dict[str, Any], name: str) -> bytes:
    text, plain = record.get(name), record.get(name + "_utf8")
    if isinstance(plain, str):
        return plain.encode()
    if text is None:
        return b""
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, TypeError, ValueError):
        raise ValueError(f'"{name}" is not base64; use "{name}_utf8" for plain text') from None
