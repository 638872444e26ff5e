"""The gRPC guide works as written against `kvstore local`, from the checkout and from an installed wheel."""

import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.project.docs.pages import ROOT, blocks
from tests.support.installs import environment, installed, local, wheel
from tests.support.ports import ports_in_a_row
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = ROOT / "docs/guides/grpc.md"
GRPCURL, GENERATE, ENABLE_AUTH = blocks(PAGE, "bash")
PROGRAMS = {text.split()[1]: text for text in blocks(PAGE, "py")}  # by the file name in the first line
# Calls the guide's `write` with a method whose first response gets lost, and prints how often the key was written.
LOST_RESPONSE = """
from retry import *

class Lost(grpc.RpcError):
    def code(self):
        return grpc.StatusCode.UNAVAILABLE

kv = rpc_pb2_grpc.KVStub(channel)
losses = [Lost()]

def put(request, **options):
    response = kv.Put(request, **options)
    if losses:
        raise losses.pop()
    return response

write(put, pb.PutRequest(key=b"once"))
print(kv.Range(pb.RangeRequest(key=b"once")).kvs[0].version)
"""


class Reader:
    """A reader's terminal, in a folder outside the checkout. The cluster has other ports than on the page."""

    def __init__(self, folder: Path, programs: Path) -> None:
        self.folder = folder
        self.demo = folder / "demo"
        self.base_port = ports_in_a_row(6)
        self.environment = {
            **environment(),
            "PATH": f"{self.demo}/env/bin:{programs}:{os.environ['PATH']}",
            "KVSTORE_URL": self.on_our_ports("kvstore://127.0.0.1:2379,127.0.0.1:2381,127.0.0.1:2383"),
        }

    def on_our_ports(self, text: str) -> str:
        return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(int(port[0]) - 2379 + self.base_port), text)

    def shell(self, commands: str) -> str:
        done = subprocess.run(
            ["bash", "-ec", self.on_our_ports(commands)],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            check=False,
        )
        print(done.stdout, end="")
        assert done.returncode == 0, done.stderr
        return done.stdout

    def run(self, name: str) -> None:
        """Run a program of the page, which must print what its comments say."""
        output = self.shell(f"cd demo; python {name}")
        assert output.splitlines() == re.findall(r"print\(.*\)  # (.*)", PROGRAMS[name])

    def watched_member(self) -> int | None:
        """Return the pid of the member that serves a watch."""
        log = (self.folder / "local.log").read_text()
        for pid, url in set(re.findall(r"\(pid (\d+), (\S+)\)", log)):
            with urllib.request.urlopen(f"{url}/metrics") as metrics:
                if b"\netcd_debugging_mvcc_watcher_total 1" in metrics.read():
                    return int(pid)
        return None


@contextmanager
def reading(folder: Path, programs: Path) -> Iterator[Reader]:
    reader = Reader(folder, programs)
    (folder / ".venv").symlink_to(programs.parent)
    with local([programs / "kvstore"], folder, reader.base_port, reader.environment):
        yield reader


@pytest.mark.skipif(shutil.which("grpcurl") is None, reason="grpcurl is not installed")
def test_grpcurl_lists_the_services_and_gets_what_it_has_put(tmp_path: Path) -> None:
    with reading(tmp_path, Path(sys.prefix) / "bin") as reader:
        output = reader.shell(GRPCURL)
        assert "kvstore.v1.History\n" in output
        assert '"value": "Z3JlZW4="' in output
        assert reader.shell("kvctl get color") == "color\ngreen\n"


@pytest.mark.parametrize("source", ["checkout", "wheel"])
def test_programs_run_with_generated_stubs(tmp_path: Path, source: str) -> None:
    if source == "wheel":
        programs = installed(tmp_path, wheel(ROOT, tmp_path))
        generate = GENERATE
    else:  # this environment has grpcio-tools, and a kvstore that must not hide the stubs
        programs = Path(sys.prefix) / "bin"
        generate = re.sub(r"python -m venv .*\n", "", GENERATE)
    folder = tmp_path / "reader"
    folder.mkdir()

    with reading(folder, programs) as reader:
        protos = Path(reader.shell("kvstore proto").strip())
        assert protos.is_relative_to(programs.parent if source == "wheel" else ROOT.resolve())
        reader.shell(generate)
        for name, text in PROGRAMS.items():
            (reader.demo / name).write_text(reader.on_our_ports(text))
        assert list(PROGRAMS) == ["members.py", "keys.py", "retry.py", "history.py", "watch.py", "login.py"]

        for name in ("keys.py", "retry.py", "history.py"):
            reader.run(name)
        (reader.demo / "lost.py").write_text(LOST_RESPONSE)
        assert reader.shell("cd demo; python lost.py") == "1\n"
        check_watch_resumes(reader)
        reader.shell(ENABLE_AUTH)
        reader.run("login.py")


def check_watch_resumes(reader: Reader) -> None:
    """Kill the member under the watch, and compact beyond the last revision that the watch has seen."""
    with subprocess.Popen(
        ["python", "watch.py"], cwd=reader.demo, env=reader.environment, stdout=subprocess.PIPE, text=True
    ) as watcher:
        assert watcher.stdout is not None
        try:
            lines = [watcher.stdout.readline()]
            reader.shell("kvctl put color before")
            lines.append(watcher.stdout.readline())
            member = wait_for(reader.watched_member, "the member with the watch")

            watcher.send_signal(signal.SIGSTOP)  # so that it resumes only after the compaction
            os.kill(member, signal.SIGKILL)
            written = reader.shell("kvctl put other 1; kvctl put other 2; kvctl put other 3 -w json")
            [revision] = re.findall(r'"revision": ?"?(\d+)', written)
            reader.shell(f"kvctl compaction --physical {revision}; kvctl put color during")
            watcher.send_signal(signal.SIGCONT)

            lines.append(watcher.stdout.readline())
            reader.shell("kvctl put color after")
            lines.append(watcher.stdout.readline())
        finally:
            watcher.kill()
    print(*lines, sep="", end="")
    assert lines == ["b'red'\n", "b'before'\n", "b'during'\n", "b'after'\n"]
