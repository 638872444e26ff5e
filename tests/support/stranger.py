"""Checks that a cluster is closed to another machine, which is a network namespace of the test."""

import re
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.support.cluster import clean_environment
from tests.support.waiting import WAIT_SECONDS, wait_for

ALL_PROTOCOLS = 3  # ETH_P_ALL
PATIENT = ("--dial-timeout=30s", "--command-timeout=30s")  # a TLS handshake is slow on a busy machine
PROGRAMS = Path(sys.prefix, "bin")


def refusals(enter: Sequence[str], host: str) -> list[str]:
    """Read, write and join without credentials, with and without TLS. Return the reasons for the refusals."""
    reasons = []
    for scheme, flags in (("http", []), ("https", ["--insecure-skip-tls-verify", *PATIENT])):
        for words in (["get", "--prefix", ""], ["put", "stranger", "1"]):
            command = [*enter, PROGRAMS / "kvctl", f"--endpoints={scheme}://{host}:2379", *flags, *words]
            done = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=False)
            assert (done.returncode != 0, done.stdout) == (True, ""), done
            reasons.append(f"{scheme} {words[0]}: {done.stderr.strip()}")
        reasons.append(f"{scheme} join: {_join(enter, scheme, host)}")
    assert all("user name is empty" in reason for reason in reasons[3:5]), f"the member was not reached: {reasons}"
    return reasons


def _join(enter: Sequence[str], scheme: str, host: str) -> str:
    flags = [f"--join={scheme}://{host}:2380", f"--listen-peer-urls={scheme}://0.0.0.0:2380", "--log-format=json"]
    flags += ["--peer-auto-tls"] if scheme == "https" else []
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        command = [*enter, PROGRAMS / "kvstore", "serve", "--insecure", "--name=stranger", *flags]
        with log.open("w") as file, subprocess.Popen(command, cwd=folder, env=clean_environment(), stderr=file) as one:
            try:
                wait_for(lambda: "cannot join" in log.read_text(), "the join is refused", 2 * WAIT_SECONDS)
            finally:
                one.kill()
        return re.findall(r'cannot join.*?"reason": "(.*?)"', log.read_text())[0]


def packet_socket() -> socket.socket:
    """Return a socket that receives every packet of the caller's network namespace."""
    return socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS))


def captured(packets: socket.socket, action: Callable[[], object]) -> bytes:
    """Return the packets that arrive during `action`, and close the socket."""
    found = bytearray()
    done = threading.Event()

    def receive() -> None:
        while not done.is_set():
            try:
                found.extend(packets.recv(1 << 17))
            except TimeoutError:
                continue

    packets.settimeout(0.1)
    with packets:
        receiver = threading.Thread(target=receive)
        receiver.start()
        try:
            action()
        finally:
            done.set()
            receiver.join()
    return bytes(found)
