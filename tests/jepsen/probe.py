"""Detects which faults this machine can inject, by trying each capability.

`probe()` maps each capability's name to the reason why it is missing, or to an empty string if it is available.
"""

import os
import shutil
import subprocess
import tempfile
import uuid
from pathlib import Path

from tests.jepsen import network, packets
from tests.jepsen.disk import Disk
from tests.jepsen.engine import lacking
from tests.jepsen.faults.clocks import library
from tests.jepsen.faults.versions import older_commit

SECONDS_MAX = 10.0
NOT_ROOT = "Only root can partition the network. Run the command as root."
PACKAGES = {"ip": "iproute2"}  # the other programs are in packages of their own name


def _run(command: str) -> str:
    """Run the command, and return why it failed, or an empty string if it succeeded."""
    words = command.split()
    if shutil.which(words[0]) is None:
        return f"There is no {words[0]} on the PATH. Install the package {PACKAGES.get(words[0], words[0])}."
    try:
        done = subprocess.run(words, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    except subprocess.TimeoutExpired:
        return f"{words[0]} does not end"
    if done.returncode == 0:
        return ""
    return (done.stderr.strip().splitlines() or [f"{words[0]} fails with {done.returncode}"])[0]


def _packet_queue() -> str:
    try:
        packets.queue().close()
    except OSError as error:
        return str(error)
    return ""


def _disk_image() -> str:
    """Check that an ext4 image can be mounted, frozen and shut down. Return the error, or an empty string."""
    with tempfile.TemporaryDirectory() as folder:
        disk = Disk(Path(folder) / "kjprobe.img", Path(folder) / "mounted")
        try:
            disk.make()
        except (OSError, network.NetworkError) as error:
            return str(error)
        try:
            disk.freeze()
            disk.thaw()
            disk.shut_down()
        except (OSError, network.NetworkError) as error:
            return str(error)
        finally:
            disk.unmount()
    return ""


def _older_build() -> str:
    try:
        older_commit()
    except OSError as error:
        return str(error)
    return ""


def _changed_clock() -> str:
    try:
        library()
    except OSError as error:
        return str(error)
    return ""


def probe() -> dict[str, str]:
    """Map each capability to why it is missing, or to "" if available. Takes about 200 ms."""
    found = {"docker engine": lacking()}
    found["strace inject"] = _run("strace -qq -o /dev/null -e inject=fsync:retval=0 true")
    found["disk image"] = _disk_image() if os.geteuid() == 0 else "not root"
    found["changed clock"] = _changed_clock()
    found["older build"] = _older_build()
    rest = ("ip netns", "bridge", "veth", "iptables DROP", "iptables REJECT", "random loss", "packet queue")
    if os.geteuid() != 0:
        return found | dict.fromkeys(rest, NOT_ROOT)
    name = f"kjprobe{uuid.uuid4().hex[:6]}"
    found["ip netns"] = _run(f"ip netns add {name}")
    if found["ip netns"]:
        return found | dict.fromkeys(rest, found["ip netns"])
    inside = f"ip netns exec {name}"
    rule = f"{inside} iptables -w -A INPUT -s 198.18.255.1"
    try:
        found["bridge"] = _run(f"{inside} ip link add bridge0 type bridge")
        found["veth"] = _run(f"{inside} ip link add veth0 type veth peer name veth1")
        no_iptables = _run("iptables --version")
        found["iptables DROP"] = no_iptables or _run(f"{rule} -j DROP")
        found["iptables REJECT"] = no_iptables or _run(f"{rule} -j REJECT")
        found["random loss"] = _run(f"{rule} -m statistic --mode random --probability 0.5 -j DROP")
        found["packet queue"] = _run(f"{rule} -j NFQUEUE") or _packet_queue()
    finally:
        _run(f"ip netns del {name}")
    return found


NETNS = ("ip netns", "bridge", "veth", "iptables DROP", "iptables REJECT")  # what the netns backend requires
# Each backend's requirements; the first backend is preferred
BACKENDS = {"docker": ("docker engine", *NETNS), "netns": NETNS}


def missing(needed: tuple[str, ...], found: dict[str, str]) -> str:
    """Describe which of the needed capabilities are missing and why. Return an empty string if none is."""
    return "; ".join(f"{name}: {found[name]}" for name in needed if found[name])


def describe(found: dict[str, str]) -> str:
    return "\n".join(f"  {name:<16} {'yes' if not why else f'NO: {why}'}" for name, why in sorted(found.items()))
