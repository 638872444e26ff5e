"""Tests the client on Windows and `kvstore local` on macOS.

The tests in CI imitate those systems by removing from Python whatever they lack. The job `extra-windows` uses a real
Windows build of Python, under Wine.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, clean_environment
from tests.support.ports import free_ports, ports_in_a_row

pytestmark = pytest.mark.slow

CONDA = ROOT / "build/windows"  # has the Windows build of Python
PROGRAM = Path(__file__).with_name("program.py")
# The script imports the standard library before it fakes the platform. Imported later, those modules would look for the
# extension modules of Windows.
WINDOWS = """
import asyncio, ctypes, multiprocessing, os, random, shutil, signal, socket, ssl, subprocess, sys, tempfile, uuid
import concurrent.futures.thread, grpc, structlog
asyncio.new_event_loop().close()
sys.platform = "win32"
sys.modules.update(fcntl=None, resource=None, pwd=None, termios=None, uvloop=None)
del os.register_at_fork, os.fork, os.pread, os.pwrite, os.pwritev, os.fdatasync, os.O_DIRECTORY, os.O_CLOEXEC
del signal.SIGKILL, signal.SIGUSR1, signal.SIGURG, signal.SIGALRM, signal.SIGPIPE, signal.SIGHUP
"""
MACOS = """
import fcntl, os, socket, sys, sysconfig, urllib.request
sysconfig.get_config_vars()
sys.platform = "darwin"
os.process_cpu_count = os.cpu_count
fcntl.F_FULLFSYNC, control = 51, fcntl.fcntl
fcntl.fcntl = lambda file, command, *rest: os.fsync(file) if command == 51 else control(file, command, *rest)
del os.fdatasync, os.posix_fadvise, os.posix_fallocate, os.sched_getaffinity, os.pipe2, os.eventfd
del socket.TCP_INFO, socket.TCP_KEEPIDLE, socket.TCP_USER_TIMEOUT, socket.SO_PEERCRED
"""


def run(command, **environment):
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
        env=clean_environment() | environment,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def imitating(system, folder):
    """Return environment variables that make every Python process run the code in `system` at startup."""
    (folder / "sitecustomize.py").write_text(system)
    return {"PYTHONPATH": f"{folder}{os.pathsep}{Path(__file__).parents[3]}"}


def run_program(python, folder, tls=None, **environment):
    with Cluster(1, folder / "cluster", tls=tls) as cluster:
        endpoints = f"127.0.0.1:{free_ports(1)[0]},{cluster.members[0].target}"  # the client has to fail over
        return run(
            [*python, PROGRAM, endpoints, *([tls.ca, tls.client.cert, tls.client.key] if tls else [])], **environment
        )


def test_client_works_on_imitated_windows(tmp_path):
    assert "works on win32" in run_program([sys.executable], tmp_path, **imitating(WINDOWS, tmp_path))


@pytest.mark.plain_only("compiled code knows its platform from the build")
def test_local_cluster_works_on_imitated_macos(tmp_path):
    flags = ["--tour", f"--base-port={ports_in_a_row(6)}", f"--data-dir={tmp_path / 'data'}"]
    assert "That was the tour." in run([sys.executable, "-m", "kvstore", "local", *flags], **imitating(MACOS, tmp_path))


@pytest.mark.long
@pytest.mark.skipif(not (CONDA / ".ready").exists(), reason="run by `make evidence JOBS=extra-windows`")
@pytest.mark.parametrize(  # grpcio with TLS aborts under Wine
    ("implementation", "has_tls"), [("native", False), ("native", True), ("grpcio", False)]
)
def test_the_client_works_on_windows_python(tmp_path, implementation, has_tls):
    variables = ["WINEDEBUG=-all", f"WINEPREFIX={CONDA}/wine", f"WINEPATH={CONDA}/Library/bin", f"PYTHONPATH={ROOT}"]
    python = ["env", *variables, "wine", str(CONDA / "python.exe")]
    tls = Certificates(tmp_path) if has_tls else None
    assert "works on win32" in run_program(python, tmp_path, tls, KVSTORE_RPC=implementation)
