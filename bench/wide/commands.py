"""The rows of kvctl, beside etcdctl and etcdutl. Each run is a new process, whose output is read from a pipe."""

import base64
import json
import os
import resource
import shutil
import subprocess
import time
from pathlib import Path
from typing import Final

from bench.clusters import Members
from bench.cpu import cpu_seconds
from bench.measure import RefusedError
from bench.messages import RANGE
from bench.turns import Numbers
from bench.wide import data
from bench.wide.rows import Row
from bench.wide.sides import Side
from kvstore.client.types import prefix_end
from kvstore.pb import rpc_pb2 as pb

SECONDS_MAX: Final = 300
KVCTL: Final = "import sys; from kvstore.kvctl.main import main; sys.exit(main())"  # as the installed script
OUR_SCRIPT: Final = "from kvstore.client import SyncClient\nwith SyncClient('{}:{}') as c: print(c.get({}).value)"
PEER_SCRIPT: Final = "import pyetcd\nwith pyetcd.client('{}', {}) as c: print(c.get({})[0])"
DIFFERS: Final = 4  # the exit code of `kvctl diff`
# Older builds lack these commands. Each has the words that ask for its help, and a text that the help must have.
NEWER: Final = {
    "ls": ("ls", "kvctl ls"),
    "du": ("du", "kvctl du"),
    "diff": ("diff", "kvctl diff"),
    "apply": ("apply", "kvctl apply"),
    "history-restore": ("history restore", "--dry-run"),
}


def require(condition: object, problem: str) -> None:
    if not condition:
        raise RefusedError(problem)


class Commands:
    """A method `run_NAME` is one turn of an operation: it prepares a command, times it, and checks its result."""

    def __init__(self, side: Side, row: Row, scratch: str, folder: Path, peer_python: str) -> None:
        self._side = side
        self._row = row
        self._size = row.size
        self._prefix = data.prefix_of(row.size)
        self._scratch = scratch
        self._folder = folder
        self._file = folder / "saved.db"
        self._peer_python = peer_python
        self._is_etcd = side.system.is_etcd
        self._address = side.scene.leader_url.removeprefix("http://")
        self._turns = 0
        self._figures: Numbers = {}

    def exists(self) -> bool:
        if self._row.operation not in NEWER:
            return True
        words, text = NEWER[self._row.operation]
        return text.encode() in self._run(self._command(*words.split(), "--help"), codes=(0, 2))

    async def turn(self) -> Numbers:
        self._turns += 1
        await getattr(self, f"run_{self._row.operation.replace('-', '_')}")()
        return self._figures

    def _command(self, *words: object) -> list[str]:
        system = self._side.system
        program = [str(system.folder / "etcdctl")] if self._is_etcd else [system.python, "-c", KVCTL]
        return [*program, f"--endpoints={self._address}", f"--command-timeout={SECONDS_MAX}s", *map(str, words)]

    def _run(self, command: list[str], codes: tuple[int, ...] = (0,)) -> bytes:
        """Return the command's output. The event loop has nothing else to do meanwhile."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("ETCD", "KV"))}
        environment |= {"XDG_STATE_HOME": str(self._folder), "XDG_CONFIG_HOME": str(self._folder)}
        done = subprocess.run(
            command,
            cwd=self._side.system.folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=SECONDS_MAX,
            check=False,
        )
        require(done.returncode in codes, f"exit code {done.returncode}: {done.stderr.decode()[-1000:]}")
        return done.stdout or done.stderr

    def _time(self, command: list[str], code: int = 0) -> bytes:
        pids = self._side.scene.members.pids
        members, own, began = cpu_seconds(pids), _children_cpu(), time.perf_counter()
        output = self._run(command, (code,))
        self._figures = {"done": 1, "seconds": time.perf_counter() - began}
        self._figures |= {"members": cpu_seconds(pids) - members, "client": _children_cpu() - own}
        return output

    def _ctl(self, *words: object, code: int = 0) -> bytes:
        return self._time(self._command(*words), code)

    def _check_listing(self, output: bytes, keys: int, value: bytes) -> None:
        count = output.count(data.PREFIX.encode())
        require(count == keys and value in output, f"the output has {count} of {keys} keys, or a wrong value")

    def _check_json(self, kvs: list[dict[str, str]]) -> None:
        values = [base64.b64decode(kv["value"]) for kv in kvs]
        require(values == [data.value(number) for number in range(self._size)], "the output has wrong values")

    async def _check_stored(self, prefix: str, count: int, generation: str, members: Members | None = None) -> None:
        request = pb.RangeRequest(key=prefix.encode(), range_end=prefix_end(prefix.encode()))
        answer = await (members or self._side.scene.members).ask(0, RANGE, request.SerializeToString())
        values = [kv.value for kv in pb.RangeResponse.FromString(answer).kvs]
        require(values == [data.value(number, generation) for number in range(count)], "wrong values are stored")

    def _document(self, prefix: str) -> Path:
        """Write the keys of generation "a" into a file, with their names relative to the prefix."""
        path = self._folder / "keys.json"
        cut = len(prefix.removeprefix(data.PREFIX))
        path.write_text(json.dumps({f"{n:08}"[cut:]: data.value(n, "a").decode() for n in range(self._size)}))
        return path

    async def run_version(self) -> None:
        require(b"version" in self._ctl("version"), "no version was printed")

    async def run_health(self) -> None:
        require(b"is healthy" in self._ctl("endpoint", "health"), "the member is not healthy")

    async def run_get(self) -> None:
        self._check_listing(self._ctl("get", data.key(7).decode()), 1, data.value(7))

    async def run_script(self) -> None:
        python, script = (self._peer_python, PEER_SCRIPT) if self._is_etcd else (self._side.system.python, OUR_SCRIPT)
        output = self._time([python, "-c", script.format(*self._address.split(":"), data.key(7))])
        require(data.value(7) in output, "the script printed a wrong value")

    async def run_put(self) -> None:
        self._ctl("put", data.key(0, self._scratch).decode(), data.value(0, str(self._turns)).decode())
        await self._check_stored(self._scratch, 1, str(self._turns))

    async def run_lock(self) -> None:
        require(self._scratch.encode() in self._ctl("lock", self._scratch, "env"), "the command had no lock's key")

    async def run_range(self) -> None:
        output = self._ctl("get", self._prefix, "--prefix", "-w", self._row.variant or "simple")
        if self._row.variant == "json":
            self._check_json(json.loads(output)["kvs"])
        else:
            self._check_listing(output, self._size, data.value(self._size - 10))

    async def run_export(self) -> None:
        if self._is_etcd:
            self._check_json(json.loads(self._ctl("get", self._prefix, "--prefix", "-w", "json"))["kvs"])
            return
        path = self._folder / f"{self._turns}.jsonl"
        self._ctl("export", "--prefix", self._prefix, path)
        self._check_json([record for line in path.read_bytes().splitlines() if "value" in (record := json.loads(line))])

    async def run_history_state(self) -> None:
        words = ["get", "--rev"] if self._is_etcd else ["history", "state", "--at"]
        output = self._ctl(*words, self._side.past, self._prefix, "--prefix")
        self._check_listing(output, self._size, data.value(self._size - 10, "a"))

    async def run_history_log(self) -> None:
        output = self._ctl("history", "log", self._prefix, "--prefix")
        self._check_listing(output, self._size + self._size // 10, data.value(0))

    async def run_history_diff(self) -> None:
        output = self._ctl("history", "diff", self._prefix, "--prefix", "--from", self._side.past)
        self._check_differences(output)

    def _check_differences(self, output: bytes) -> None:
        last = self._size - 10
        has_both = data.value(last, "a")[:9] in output and data.value(last, "b")[:9] in output
        require(has_both and data.value(last + 1)[:9] not in output, "wrong differences were printed")

    async def run_ls(self) -> None:
        self._check_listing(self._ctl("ls", self._prefix), self._size, data.key(self._size - 1))

    async def run_du(self) -> None:
        output = self._ctl("du", "/").replace(b",", b"")
        require(b"%d" % self._size in output.split(), "the number of keys was not printed")

    async def run_diff(self) -> None:
        self._check_differences(self._ctl("diff", self._document(self._prefix), "--prefix", self._prefix, code=DIFFERS))

    async def run_import(self) -> None:
        prefix = f"{self._scratch}{self._turns}/"
        self._ctl("import", self._document(""), "--prefix", prefix)
        await self._check_stored(prefix, self._size, "a")

    async def run_apply(self) -> None:
        await self._side.write(self._scratch, range(0, self._size, 1 if self._turns == 1 else 10), "")
        self._ctl("apply", self._document(""), "--prefix", self._scratch, "--yes")
        await self._check_stored(self._scratch, self._size, "a")

    async def run_history_restore(self) -> None:
        prefix = f"{self._scratch}{self._turns}/"
        revision = await self._side.write(prefix, range(self._size), "a")
        await self._side.write(prefix, range(self._size), "b")
        self._ctl("history", "restore", prefix, "--at", revision, "--yes", "--in-parts")
        await self._check_stored(prefix, self._size, "a")

    def _saving(self) -> list[str]:
        is_backup = self._row.variant == "backup" and not self._is_etcd
        return self._command(*(["backup", "create"] if is_backup else ["snapshot", "save"]), self._file)

    async def run_save(self) -> None:
        """The rows of the restores check that such a file has every key."""
        self._file.unlink(missing_ok=True)
        self._time(self._saving())
        require(self._file.stat().st_size > self._size * 10, "the file is too small for its keys")

    async def run_restore(self) -> None:
        if self._turns == 1:
            self._run(self._saving())
        member = Members(folder=self._folder, size=1, **self._side.system.member_options)
        shutil.rmtree(member.data_dir(0), ignore_errors=True)
        url = member.peer_urls[0]
        options = [f"--data-dir={member.data_dir(0)}", "--name=m1", f"--initial-cluster=m1={url}"]
        options.append(f"--initial-advertise-peer-urls={url}")
        if self._is_etcd:
            self._time([str(self._side.system.folder / "etcdutl"), "snapshot", "restore", str(self._file), *options])
        else:
            self._ctl("snapshot", "restore", "--from", self._file, *options)
        if self._turns == 1:  # starting a member takes longer than the restore
            try:
                await member.start()
                await self._check_stored(data.PREFIX, self._size, "", member)
            finally:
                await member.close()


def _children_cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
