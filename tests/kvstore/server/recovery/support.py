"""Members inside the test's process, and restores through the real command."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp

from typer.testing import CliRunner

from kvstore.cli.commands import app
from kvstore.client import SyncClient
from kvstore.debug.state import keys, open_state
from kvstore.embedded import PEER_URL, Member

ALONE = ("--name=embedded", f"--initial-advertise-peer-urls={PEER_URL}")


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
    """Run `kvstore restore` for a member that `running` can start."""
    data_dir = Path(mkdtemp(dir=scratch)) / "data"
    arguments = ["restore", f"--from={source}", f"--data-dir={data_dir}", *ALONE, *options]
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    return Outcome(result.exit_code, result.output, data_dir)


@contextmanager
def running(data_dir: Path, **settings: str) -> Iterator[SyncClient]:
    with Member(data_dir, bcrypt_cost="4", **settings) as member, SyncClient(member.address) as client:
        yield client


def as_after_a_crash(data_dir: Path, copy: Path) -> Path:
    """Copy the directory of an idle member. Its store lacks what was applied since the last flush."""
    return shutil.copytree(data_dir, copy)


def files_of(folder: Path) -> dict[Path, tuple[bytes, int]]:
    return {path: (path.read_bytes(), path.stat().st_ctime_ns) for path in folder.rglob("*") if path.is_file()}


def flip_byte(path: Path, offset: int) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
