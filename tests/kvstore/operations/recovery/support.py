"""Helpers that run members in the test's process and restore them with the real `kvstore restore` command."""

import shutil
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from io import BytesIO, StringIO, TextIOWrapper
from pathlib import Path
from tempfile import mkdtemp
from urllib.request import urlopen

import pytest
from typer.testing import CliRunner

from kvstore.cli.commands import app
from kvstore.client import SyncClient
from kvstore.embedded import PEER_URL, Member
from kvstore.kvctl.main import build
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.drivers import FolderDriver
from kvstore.operations.backup.complete.timeline import Timeline, spans, timeline_names
from kvstore.operations.debug.state import keys, open_state
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.store.levels import first_level
from tests.support.waiting import wait_for

ALONE = ("--name=embedded", f"--initial-advertise-peer-urls={PEER_URL}")
_FOLDER_PUT = FolderDriver.put.__code__


@dataclass
class Outcome:
    code: int
    said: str
    data_dir: Path

    def keys(self) -> list[str]:
        assert self.code == 0, self.said
        store = open_state(self.data_dir)
        try:
            return [row["key"] for row in keys(store, b"", False)]
        finally:
            store.close()

    def refusal(self) -> str:
        assert self.code != 0, self.said
        assert not any(self.data_dir.parent.iterdir()), "a failed restore leaves nothing behind"
        return self.said


def restore(scratch: Path, source: Path | str, *options: str) -> Outcome:
    """Run `kvstore restore` into a new data directory, which `running` can then start."""
    data_dir = Path(mkdtemp(dir=scratch)) / "data"
    arguments = ["restore", f"--from={source}", f"--data-dir={data_dir}", *ALONE, *options]
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    return Outcome(result.exit_code, result.output, data_dir)


@contextmanager
def running(data_dir: Path, **settings: str) -> Iterator[SyncClient]:
    if "backup_dir" in settings and not data_dir.exists():  # a new cluster needs its folder
        Path(settings["backup_dir"]).mkdir(parents=True, exist_ok=True)
    with Member(data_dir, bcrypt_cost="4", **settings) as member, SyncClient(member.address) as client:
        yield client
    wait_for_last_writes()


@contextmanager
def at_level_11() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(first_level, "level_request", lambda *_: FeatureLevel(level=11).SerializeToString())
        yield


def wait_for_last_writes() -> None:
    """A stopped member leaves its writes to their threads, and a late one would recreate a folder that a test moves."""
    wait_for(lambda: not _is_writing_to_a_folder(), "the member's last writes")


def _is_writing_to_a_folder() -> bool:
    stacks = map(traceback.walk_stack, sys._current_frames().values())
    return any(frame.f_code is _FOLDER_PUT for stack in stacks for frame, _ in stack)


def as_after_a_crash(data_dir: Path, copy: Path) -> Path:
    """Copy the data directory of an idle member. As after a crash, the copy's store lacks all unflushed writes."""
    return shutil.copytree(data_dir, copy)


def files_of(folder: Path) -> dict[Path, tuple[bytes, int]]:
    return {path: (path.read_bytes(), path.stat().st_ctime_ns) for path in folder.rglob("*") if path.is_file()}


def flip_byte(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def timelines(folder: Path | str) -> list[Timeline]:
    root = Bucket(folder)
    return [Timeline.of(root, name) for name in timeline_names(root)]


def put_shipped(client: SyncClient, folder: Path | str, key: str, number: int = 1) -> None:
    """Put a key, and wait until timeline `number` can restore it."""
    client.put(key, "v")
    wait_shipped(client, folder, number)


def wait_shipped(client: SyncClient, folder: Path | str, number: int = 1) -> None:
    index = next(iter(client.history(backwards=True, limit=1))).index

    def is_shipped() -> bool:
        found = timelines(folder)[number - 1 : number]
        return any(span.end.last >= index for one in found for span in spans(one.bases(), one.parts()))

    wait_for(is_shipped, "the entry is shipped")


def metric(member: Member, name: str) -> float:
    with urlopen(f"http://{member.address}/metrics") as response:
        lines = response.read().decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"kvstore_log_shipping_{name} "))


def kvctl(*arguments: str) -> tuple[int, str]:
    """Run kvctl in this process. Returns its exit code, and its output followed by its errors."""
    out = TextIOWrapper(BytesIO(), write_through=True)
    err = StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        code = build().main(list(arguments), prog_name="kvctl", standalone_mode=False)
    return int(code or 0), out.buffer.getvalue().decode() + err.getvalue()
