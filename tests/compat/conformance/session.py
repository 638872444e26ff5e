"""Runs a script of etcdctl commands on a cluster and records a transcript.

Each line of a script is one of:

    $ COMMAND         run etcdctl with these arguments
    & NAME COMMAND    start it in the background, and wait until its watches exist (one, or one per line of input)
    ? NAME N          wait until the background command NAME has printed N lines
    @ NAME N          the same, then stop that command
    @ NAME exit       wait until that command exits
    ~ COMMAND         like $, but retry the temporary errors that follow a recent membership change
    ^ N               make member mN the leader; this adds no output
    + NAME            start an added member on {m4} and {peer4}, and wait until it has published its name
    < TEXT            a line of standard input for the command above; {x*1000} is x repeated 1000 times
    # TEXT            a comment

{m1}, {m2} and {m3} are the client URLs, and {all} is all three joined with commas. {peer1}... are peer URLs, and
{id1}... are member IDs. Numbers 4 and 5 are for added members, and {new} is the ID of the latest one. {lease1}... are
the granted leases, and {tmp} is a folder for files. Commands go to m1 unless they name other endpoints.

The transcript is the script plus its output: `| ` marks a line of stdout, `! ` a line of stderr, and `= N` a
nonzero exit code. Values that differ between runs (IDs, terms, sizes, times, ports, hashes) become placeholders in <>.
etcdctl sorts members by ID, and an added member's ID depends on the time, so the transcript sorts them by name.
"""

import json
import os
import re
import shlex
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from typing import Protocol

from tests.compat.conformance.gate import Gate
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

TIMEOUT = 60  # seconds; far above what any command takes, so that a hang is an error and not a stuck suite
LINES_TIMEOUT = 20  # seconds for a watch to print its expected lines
NOT_ENOUGH_LINES = -1  # the exit code recorded for a watch that printed too few lines
AGAIN = ("unhealthy cluster", "in sync with leader", "member ID already exist")  # errors that `~` retries
AGAIN_SECONDS = 30
ADDED_MAX = 2  # members that a script may add at once


class Target(Protocol):
    """What a script runs against: `etcd.Members`, or a proxy in front of them."""

    client_urls: list[str]
    peer_urls: list[str]
    version: str

    def join(self, name: str, client_url: str, peer_url: str) -> None:
        """Start a member that was already added. It is stopped together with the cluster."""


class Normaliser:
    """Replaces values that differ between runs with descriptive placeholders."""

    def __init__(self, etcdctl: str, cluster: Target) -> None:
        text = run_etcdctl(etcdctl, ["member", "list", "-w", "json"], cluster.client_urls[0]).stdout
        members = json.loads(text)
        self._names: list[tuple[str, str]] = []
        for number, (client, peer) in enumerate(zip(cluster.client_urls, cluster.peer_urls, strict=True), 1):
            self._names += [(client, f"<client{number}>"), (client.removeprefix("http://"), f"<client{number}>")]
            self._names += [(peer, f"<peer{number}>")]
        ids = {"<cluster>": members["header"]["cluster_id"]}
        ids |= {f"<{member['name']}>": member["ID"] for member in members["members"]}
        for name, number in ids.items():
            self.name_id(number, name)
        self.ids = {f"{{id{number}}}": f"{ids[f'<m{number}>']:x}" for number in range(1, len(cluster.peer_urls) + 1)}
        self._version = cluster.version
        self._hashes: dict[str, str] = {}
        self.leases: dict[str, str] = {}  # {lease1} -> id in hexadecimal

    def name_lease(self, stdout: str) -> None:
        """Assign a placeholder to the lease ID that `lease grant` printed, in any output format."""
        found = re.search(r'lease ([0-9a-f]{16}) granted|"ID" ?: ?(\d+)', stdout)
        if found:
            number = int(found[1], 16) if found[1] else int(found[2])
            name = f"lease{len(self.leases) + 1}"
            self.leases[f"{{{name}}}"] = f"{number:016x}"
            self._names += [(str(number), f"<{name}>"), (f"{number:016x}", f"<{name}>")]

    def name(self, value: str, name: str) -> None:
        """Replace `value` with `name` in all later output."""
        self._names.append((value, name))

    def name_id(self, number: int, name: str) -> None:
        self._names += [(str(number), name), (f"{number:x}", name)]

    def line(self, text: str, command: str) -> str:
        text = re.sub(r"\b(Member|cluster) +(?=[0-9a-f])", r"\1 ", text)  # etcdctl pads these IDs with spaces
        for value, name in self._names:
            text = text.replace(value, name)
        text = re.sub(r'("?\b(?:raft_?term|RaftTerm)"? ?: ?)\d+', r"\1<term>", text, flags=re.IGNORECASE)
        text = re.sub(
            r'("?\b(?:raft_?(?:applied_?)?index|dbSize(?:InUse)?)"? ?: ?)\d+', r"\1<n>", text, flags=re.IGNORECASE
        )
        text = re.sub(r'("?Leader"? ?: ?)<m\d>', r"\1<leader>", text, flags=re.IGNORECASE)
        text = without_times(text)
        text = re.sub(rf"\b{re.escape(self._version)}\b", "<version>", text)
        if "endpoint status" in command:
            # version, size, leader, learner, term, index, applied index
            text = re.sub(r"<version>(\W+)[\d.]+ [kM]?B(\W+)(?:true|false)\b", r"<version>\1<n>\2<is leader>", text)
            text = re.sub(r"((?:true|false)\W+)\d+(\W+)\d+(\W+)\d+", r"\1<term>\2<n>\3<n>", text)
        if "timetolive" in command:
            text = re.sub(r'(remaining\(|"ttl":|"TTL" : )\d+', r"\1<seconds>", text)
            text = re.sub(r"(?<=keys\(\[).*(?=\]\))", lambda keys: " ".join(sorted(keys[0].split())), text)
        if "snapshot status" in command:
            # Only the revision and the format are compared. The hash, key count and size are specific to each server.
            text = re.sub(r'("(?:totalKey|totalSize|Keys|Size|hash)" ?: ?)\d+', r"\1<n>", text, flags=re.IGNORECASE)
            text = re.sub(r"[0-9a-f]+(\W+\d+\W+)\d+(\W+)[\d.]+ [kM]?B", r"<hash>\1<n>\2<n>", text)
        if "hashkv" in command:
            text = re.sub(r'((?:"?hash"? ?: ?)|<client\d>[, |]+)(\d+)', self._hash, text, flags=re.IGNORECASE)
        if text.startswith(("|", "+")) and text.endswith(("|", "+")):
            text = re.sub(r"-+", "-", re.sub(r" +", " ", text))  # column widths depend on the values
        return text

    def _hash(self, match: re.Match[str]) -> str:
        # etcd and kvstore hash differently, so the placeholders only show which hashes are equal.
        name = self._hashes.setdefault(match[2], f"<hash{len(self._hashes) + 1}>")
        return f"{match[1]}{name}"


def without_times(text: str) -> str:
    """Replace Go durations with <time>. Whole seconds are kept, except after "took", because they are TTLs."""
    return re.sub(r"(?<=took = )[\d.]+s|\b\d+\.\d+s\b|\b\d+(?:\.\d+)?[mµn]s\b", "<time>", text)


def run_etcdctl(etcdctl: str, arguments: list[str], endpoint: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [etcdctl, *with_endpoint(arguments, endpoint)],
        input=stdin,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
        env=environment(),
    )


def with_endpoint(arguments: list[str], endpoint: str) -> list[str]:
    """Add --endpoints unless it is given.

    The environment variable cannot serve as a default, because etcdctl rejects a command that sets both the variable
    and the flag. The flag comes first, because the arguments may contain `--`.
    """
    return arguments if "--endpoints" in arguments else [f"--endpoints={endpoint}", *arguments]


def environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("ETCDCTL_")} | {"ETCDCTL_API": "3"}


class Background:
    """An etcdctl process that runs in the background while the script continues."""

    def __init__(self, etcdctl: str, arguments: list[str], target_url: str, stdin: list[str]) -> None:
        self._gate = Gate(target_url)
        self._lines: list[str] = []
        self._changed = threading.Condition()
        self.process = subprocess.Popen(
            [etcdctl, *with_endpoint(arguments, self._gate.url)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=environment(),
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()
        assert self.process.stdin is not None
        self.process.stdin.write("".join(f"{line}\n" for line in stdin))
        self.process.stdin.flush()
        # With --user, etcdctl logs in when it connects and again for its stream. The gate counts both responses.
        logins = 2 * sum(argument.startswith("--user") for argument in arguments)
        self._gate.wait_frames(logins + max(1, len(stdin)))

    def finish(self, lines: int | None) -> tuple[list[str], str, int]:
        """Return stdout, stderr and the exit code. Stop etcdctl after `lines` lines, or wait for its exit if None."""
        try:
            if lines is None:
                code = self.process.wait(TIMEOUT)
            else:
                came = self.wait_lines(lines)
                self.process.kill()
                self.process.wait()
                code = 0 if came else NOT_ENOUGH_LINES
            self._reader.join()
            assert self.process.stderr is not None
            return self._lines, self.process.stderr.read(), code
        finally:
            self.close()

    def wait_lines(self, count: int) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: len(self._lines) >= count, LINES_TIMEOUT)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self._gate.close()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._changed:
                self._lines.append(line.rstrip("\n"))
                self._changed.notify_all()


class Session:
    """Runs scripts with one etcdctl on one cluster. Each script sees the data of the scripts before it."""

    def __init__(self, etcdctl: str, cluster: Target) -> None:
        self._etcdctl = etcdctl
        self._cluster = cluster
        self._normaliser = Normaliser(etcdctl, cluster)
        self._scratch = tempfile.TemporaryDirectory()
        self._normaliser.name(self._scratch.name, "<tmp>")
        self._new = ""  # the id of the member added last, in hexadecimal
        ports = free_ports(2 * ADDED_MAX)
        self._clients = [f"http://127.0.0.1:{port}" for port in ports[:ADDED_MAX]]
        self._peers = [f"http://127.0.0.1:{port}" for port in ports[ADDED_MAX:]]
        for number, (client, peer) in enumerate(zip(self._clients, self._peers, strict=True), 4):
            self._normaliser.name(client, f"<client{number}>")
            self._normaliser.name(peer, f"<peer{number}>")
        self._background: dict[str, tuple[str, Background]] = {}

    def play(self, script: str) -> str:
        """Run a script and return its transcript."""
        out: list[str] = []
        try:
            for line, stdin in statements(script):
                out += [line, *(f"< {one}" for one in stdin)]
                verb, _, rest = line.partition(" ")
                match verb:
                    case "$" | "~":
                        out += self._run(rest, stdin, again=verb == "~")
                    case "^":
                        self._lead(f"{{id{rest}}}")
                    case "+":
                        self._join(rest)
                    case "&":
                        name, _, command = rest.partition(" ")
                        background = Background(
                            self._etcdctl, self._arguments(command), self._cluster.client_urls[0], stdin
                        )
                        self._background[name] = (command, background)
                    case "?":
                        name, count = rest.split()
                        self._background[name][1].wait_lines(int(count))
                    case "@":
                        name, until = rest.split()
                        command, background = self._background.pop(name)
                        result = background.finish(None if until == "exit" else int(until))
                        out += self._written(command, *result)
        finally:
            for _, background in self._background.values():
                background.close()
            self._background.clear()
        return "".join(f"{line}\n".replace(" \n", "\n") for line in out)

    def _run(self, command: str, stdin: list[str], again: bool = False) -> list[str]:
        stdin = [self._placed(line) for line in stdin]
        text = "".join(re.sub(r"\{(.)\*(\d+)\}", lambda m: m[1] * int(m[2]), f"{line}\n") for line in stdin)
        arguments = self._arguments(command)
        deadline = time.monotonic() + AGAIN_SECONDS
        while True:
            done = run_etcdctl(self._etcdctl, arguments, self._cluster.client_urls[0], text)
            if command.startswith("etcdctl lease grant"):
                self._normaliser.name_lease(done.stdout)
            if not again or time.monotonic() > deadline or not any(reason in done.stderr for reason in AGAIN):
                break
            time.sleep(0.2)
        added = re.search(r"Member +([0-9a-f]+) added", done.stdout) or re.search(r'"member":\{"ID":(\d+)', done.stdout)
        if added is not None:
            number = int(added[1], 16 if "Member" in added[0] else 10)
            self._new = f"{number:x}"
            self._normaliser.name_id(number, "<new>")
        return self._written(command, done.stdout.splitlines(), done.stderr, done.returncode)

    def _placed(self, text: str) -> str:
        """Replace placeholders such as {m1} with their values."""
        urls = self._cluster.client_urls
        clients = [*urls, *self._clients]
        peers = [*self._cluster.peer_urls, *self._peers]
        places = {f"{{m{number}}}": url for number, url in enumerate(clients, 1)} | {"{all}": ",".join(urls)}
        places |= {f"{{peer{number}}}": url for number, url in enumerate(peers, 1)}
        places |= self._normaliser.ids | {"{new}": self._new, "{tmp}": self._scratch.name}
        for place, value in (places | self._normaliser.leases).items():
            text = text.replace(place, value)
        return text

    def _arguments(self, command: str) -> list[str]:
        arguments = shlex.split(self._placed(command))
        assert arguments[0] == "etcdctl", f"a script runs etcdctl only: {command}"
        return arguments[1:]

    def _written(self, command: str, stdout: list[str], stderr: str, code: int) -> list[str]:
        # Drop etcdctl's log lines: the number of its JSON retry lines depends on timing, and snapshot lines have a
        # timestamp.
        errors = [line for line in stderr.splitlines() if not re.match(r'\{"level":|\d{4}-\d\d-\d\dT', line)]
        if "NAME:" in stdout:
            stdout = ["<usage>"]  # etcdctl's help text does not depend on the server
        if command.startswith("etcdctl member"):
            stdout = self._by_name(stdout)
        line: Callable[[str], str] = lambda text: self._normaliser.line(text, command)  # noqa: E731
        out = [f"| {line(text)}" for text in stdout] + [f"! {line(text)}" for text in errors]
        return [*out, f"= {code}"] if code else out

    def _by_name(self, stdout: list[str]) -> list[str]:
        """Sort the members in the output by name instead of by ID."""
        named: Callable[[str], str] = lambda text: self._normaliser.line(text, "")  # noqa: E731
        if len(stdout) == 1 and stdout[0].startswith("{"):
            answer = json.loads(stdout[0])
            answer["members"].sort(key=lambda member: named(str(member["ID"])))
            return [json.dumps(answer, separators=(",", ":"))]
        rows = [at for at, text in enumerate(stdout) if re.match(r"(\| +)?[0-9a-f]+(,| +\|)", text)]
        ordered = sorted([stdout[at] for at in rows], key=named)
        for at, text in zip(rows, ordered, strict=True):
            stdout[at] = text
        cluster = re.compile(r'(ETCD_INITIAL_CLUSTER=")([^"]*)(")')
        return [cluster.sub(lambda m: m[1] + ",".join(sorted(m[2].split(","))) + m[3], text) for text in stdout]

    def _lead(self, place: str) -> None:
        everybody = ",".join(self._cluster.client_urls)
        done = run_etcdctl(self._etcdctl, ["move-leader", self._normaliser.ids[place]], everybody)
        assert done.returncode == 0, done.stderr

    def _revision(self, endpoint: str = "") -> int:
        """Return a member's current revision, or 0 if the member does not respond."""
        command = ["endpoint", "status", "-w", "json"]
        done = run_etcdctl(self._etcdctl, command, endpoint or self._cluster.client_urls[0])
        return int(json.loads(done.stdout)[0]["Status"]["header"]["revision"]) if done.returncode == 0 else 0

    def _join(self, name: str) -> None:
        self._cluster.join(name, self._clients[0], self._peers[0])

        def listed() -> str:
            return run_etcdctl(self._etcdctl, ["member", "list"], self._cluster.client_urls[0]).stdout

        wait_for(
            lambda: f", started, {name}, " in listed() and self._revision(self._clients[0]) == self._revision(),
            lambda: f"{name} to join:\n{listed()}",
            TIMEOUT,
        )


def statements(script: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each line of a script, with the lines of standard input that belong to it."""
    current: tuple[str, list[str]] | None = None
    for line in script.splitlines():
        if line.startswith("<"):
            assert current is not None, "input before the first command"
            current[1].append(line[2:])
            continue
        if current is not None:
            yield current
        current = (line, [])
    if current is not None:
        yield current
