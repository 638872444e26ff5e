"""Simulated machines that run the code blocks of docs/operations, each block in a new bash.

The members and kvctl are real. A machine is a directory that stands in for /etc/kvstore, /var and the home directory,
plus two loopback addresses that stand in for the machine's own address and for 127.0.0.1. `systemctl`, `journalctl`,
`sudo`, `scp` and `chown` are small stand-ins, so the systemd unit and file ownership are not tested here.

In a `Network`, each machine has a network namespace instead, so that it can listen on all addresses.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.jepsen.network import Network
from tests.project.docs.pages import ROOT
from tests.support.cluster import clean_environment
from tests.support.programs import program, shared_kvctl
from tests.support.quiet.plugin import Quiet

PAGES = ROOT / "docs/operations"
BLOCK_SECONDS = 120.0
NETWORK = f"127.{1 + os.getpid() // 250 % 250}.{os.getpid() % 250}."  # lets two test runs share a machine
NAMES = ("m1", "m2", "m3", "m4", "m5", "admin")
HEALTHY = "until kvctl endpoint health --cluster; do sleep 1; done"
SETTINGS = "deploy#2-configure:3"
KEY_SETTING = "KVSTORE_CLUSTER_KEY=/etc/kvstore/cluster.key\n"
WITHOUT_TLS = {KEY_SETTING: "KVSTORE_INSECURE=true\n", "https://": "http://"}  # the edits of deploy.md for SETTINGS
THREE_HEALTHY = r"(.* is healthy.*\n){3}\Z"

# The member inherits the lock on the file `running`, so the lock is free exactly when the member has exited.
SYSTEMCTL = """
stop() { flock -n $MACHINE/running true || kill $1 $(cat $MACHINE/pid); flock $MACHINE/running true; }
start() (
  flock -n 9 || exit 0
  set -a; KVSTORE_DATA_DIR=$MACHINE/var/lib/kvstore/data; . $MACHINE/etc/kvstore/kvstore.env
  [ ! -e $MACHINE/drop-ins.env ] || . $MACHINE/drop-ins.env
  cd /; kvstore serve </dev/null >>$MACHINE/journal 2>&1 &
  echo $! >$MACHINE/pid
) 9>$MACHINE/running
case "$*" in
  "start kvstore" | "enable --now kvstore") start ;;
  "stop kvstore" | "disable --now kvstore") stop ;;
  "restart kvstore") stop; start ;;
  "kill kvstore") stop -KILL ;;
  daemon-reload) find $MACHINE/etc/systemd -name '*.conf' -exec sed -n s/^Environment=//p {} + >$MACHINE/drop-ins.env ;;
  *) echo "unexpected: systemctl $*"; exit 1 ;;
esac
"""
SCP = r"""cp $(printf '%s\n' "$@" | sed -E "s|^[0-9.]+\.([0-9]):|$MACHINE/../m\1/home/|")"""
STAND_INS = {
    "systemctl": SYSTEMCTL,
    "journalctl": "tail -n 20 $MACHINE/journal",
    "sudo": 'exec "$@"',
    "scp": SCP,
    "chown": "",
}
EXITED = "flock $MACHINE/running true"  # a command that waits until the machine's member has exited


def page_blocks() -> dict[str, str]:
    """Return all runnable code blocks, keyed by names such as "deploy#3-start:2" (the second block of that section)."""
    found: dict[str, str] = {}
    for page in sorted(PAGES.glob("*.md")):
        section = ""
        number = 0
        for heading, language, text in re.findall(r"(?ms)^#+ ([^\n]*)$|^```(\w*)\n(.*?)^```$", page.read_text()):
            if heading:
                section = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
                number = 0
            elif language in ("sh", "console", "python", "ini"):
                number += 1
                found[f"{page.stem}#{section}" + (f":{number}" if number > 1 else "")] = _as_shell(language, text)
    return found


def _as_shell(language: str, text: str) -> str:
    if language == "console":
        return "".join(re.findall(r"^\$ (.*\n)", text, re.MULTILINE))
    if language == "python":
        return f"python - <<'PROGRAM'\n{text}PROGRAM\n"
    if language == "ini":
        return f"cat >>/etc/kvstore/kvstore.env <<'SETTINGS'\n{text}SETTINGS\n"
    return text


class Machine:
    def __init__(self, root: Path, number: int, path: str, quiet: Quiet, network: Network | None) -> None:
        self.root = root
        self._network = network
        self.home = root / "home"
        self._path = f"{root}/bin:{path}"  # a test may install other programs on one machine
        self._quiet = quiet
        self._number = number
        for folder in ("home/.config", "var/tmp", "var/lib/kvstore"):
            (root / folder).mkdir(parents=True)
        # Point kvctl's default endpoint at this machine.
        (self.home / ".config/kvctl.yaml").write_text(self._localized("endpoints: 127.0.0.1:2379\n"))

    def _localized(self, text: str) -> str:
        text = re.sub(r"\Aname=m\d address=\S+", f"name={self.root.name} address=10.0.0.{self._number}", text)
        # `pip` is a stand-in here, which needs no wheels and no environment.
        text = re.sub(r".*pip download .*\n|rm -rf /opt/kvstore/bin .*\n.* -m venv /opt/kvstore\n", "", text)
        text = text.replace("/opt/kvstore/bin/", "").replace(" -g kvstore", "").replace("sleep 1;", "sleep 0.2;")
        text = text.replace("/opt/kvstore/src", f"{self.root}/src")
        if self._network is None:
            text = text.replace("\ncacert: $HOME", "\nendpoints: 127.0.0.1:2379\ncacert: $HOME")
            text = text.replace("127.0.0.1", f"10.0.0.{100 + self._number}").replace("10.0.0.", NETWORK)
            assert all(address.startswith(NETWORK) for address in re.findall(r"\b\d+\.\d+\.\d+\.\d+", text)), text
        else:
            text = text.replace("10.0.0.", self._network.address["m1"].removesuffix("1"))
        assert not re.search(r"(?<![\w/])/(opt|usr|run)/", text), text
        return re.sub(r"(?<![\w/])/(etc|var)/", rf"{self.root}/\1/", text)

    def run(self, text: str, typed: str = "") -> str:
        """Run the text in a new bash and an empty directory. A failed command or an unset variable fails the test."""
        enter = [] if self._network is None else self._network.enter(self.root.name)
        with tempfile.TemporaryDirectory(dir=self.root) as folder, tempfile.TemporaryFile("w+") as output:
            bash = subprocess.Popen(
                [*enter, "bash", "-euc", self._localized(text)],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=folder,
                env={
                    **clean_environment(),
                    "MACHINE": str(self.root),
                    "HOME": str(self.home),
                    "XDG_CONFIG_HOME": str(self.home / ".config"),
                    "TMPDIR": str(self.root / "var/tmp"),
                    "PATH": self._path,
                    **self._quiet.environment,
                    "KVCTL_COMMAND_TIMEOUT": "30s",
                },
                start_new_session=True,
            )
            try:
                bash.communicate(typed.encode(), BLOCK_SECONDS)
            except subprocess.TimeoutExpired:
                os.killpg(bash.pid, signal.SIGKILL)
                bash.wait()
            output.seek(0)
            shown = output.read()
        assert bash.returncode == 0, f"on {self.root.name}:\n{text}\n{shown[-3000:]}"
        self._quiet.read_output(shown)
        return shown


class Machines:
    """The machines m1 to m5 and `admin`.

    Each method takes a string of space-separated machine names, and runs on those machines in parallel.
    """

    def __init__(self, folder: Path, path: str, quiet: Quiet, network: Network | None) -> None:
        self.all = {name: Machine(folder / name, number, path, quiet, network) for number, name in enumerate(NAMES, 1)}
        self.pasted: set[str] = set()
        self._blocks = page_blocks()

    def run(self, on: str, text: str, shows: str = "", typed: str = "") -> None:
        """Run a shell script. Its output must match the regular expression `shows`, and `typed` is its
        standard input.
        """
        with ThreadPoolExecutor() as pool:
            for output in pool.map(lambda name: self.all[name].run(text, typed), on.split()):
                assert re.search(shows, output), f"{text}\n{output[-3000:]}"

    def paste(
        self,
        on: str,
        block: str,
        shows: str = "",
        *,
        typed: str = "",
        edits: Mapping[str, str] | None = None,
        retry: bool = False,
    ) -> None:
        """Run a code block of the manual.

        `edits` are the changes that the page tells the reader to make. With `retry`, the block is repeated until it
        succeeds.
        """
        text = self._blocks[block]
        for old, new in (edits or {}).items():
            assert old in text
            text = text.replace(old, new)
        self.run(on, f"until {{\n{text}}}; do sleep 1; done" if retry else text, shows, typed)
        self.pasted.add(block)

    def configure(self, on: str, edits: Mapping[str, str] | None = None) -> None:
        """Configure members as deploy.md says. The first call creates the cluster key."""
        if "deploy#2-configure" not in self.pasted:
            self.paste("m1", "deploy#2-configure")
        self.paste(on, "deploy#2-configure:2")
        self.paste(on, SETTINGS, edits=edits)


@contextmanager
def machines(folder: Path, quiet: Quiet, network: Network | None = None) -> Iterator[Machines]:
    quiet.allow("unless the cluster is new")  # deploy.md announces this warning
    with program("kvstore") as programs:
        for name, text in STAND_INS.items():
            (programs / name).write_text(f"#!/bin/sh\n{text}\n")
            (programs / name).chmod(0o755)
        # The fast programs fork from a server, which is in another network namespace.
        if network is not None:
            (programs / "kvstore").unlink()
        fast_kvctl = f"{Path(shared_kvctl()).parent}:" if network is None else ""
        site = Machines(folder, f"{programs}:{fast_kvctl}{sys.prefix}/bin:/usr/bin:/bin", quiet, network)
        try:
            yield site
            quiet.begin_faults()  # the members are killed below
        finally:
            site.run(" ".join(site.all), "systemctl kill kvstore")
            for journal in sorted(folder.glob("*/journal")):  # pytest shows this if the test has failed
                print(journal, *journal.read_text().splitlines()[-5:], sep="\n")
