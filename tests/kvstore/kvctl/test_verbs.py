"""Tests behaviour specific to kvctl: exit codes, errors, the position of options, shell completion and history."""

import json
import re
import subprocess
import sys
import time

import pytest

from kvstore.kvctl.main import ALIASES, GROUPS, SUBCOMMANDS, build
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import environment, kvctl, program, run
from tests.support.ports import free_ports
from tests.support.waiting import growing_timeouts

pytestmark = pytest.mark.slow


def test_get_returns_the_exact_bytes_that_were_put(cluster: Cluster) -> None:
    value = bytes(range(256)) * 10
    for arguments in (["put", "o/v"], ["put", "o/v", "-"]):
        assert kvctl(cluster, *arguments, stdin=value).ok() == b"OK\n"
        assert kvctl(cluster, "get", "o/v", "--print-value-only").ok() == value + b"\n"
    assert kvctl(cluster, "put", "o/dash", "--", "-1").ok() == b"OK\n"
    assert kvctl(cluster, "get", "o/", "--prefix", "--count-only").ok() == b"2\n"
    table = kvctl(cluster, "get", "o/dash", "-w", "table").ok().decode().splitlines()
    assert table[1].split("|")[1].strip() == "KEY"
    assert [cell.strip() for cell in table[3].split("|")[1:3]] == ["o/dash", "-1"]
    assert kvctl(cluster, "get", "o/a", "--range-end=o/e", "--keys-only").ok() == b"o/dash\n\n"


def test_chunked_delete_uses_one_revision_per_chunk(cluster: Cluster) -> None:
    for number in range(5):
        assert kvctl(cluster, "put", f"chunk/{number}", "").ok() == b"OK\n"
    before = json.loads(kvctl(cluster, "get", "x", "-w", "json").ok())["header"]["revision"]
    done = json.loads(kvctl(cluster, "del", "chunk/", "--prefix", "--prev-kv", "--chunk-size=2", "-w", "json").ok())
    assert (done["deleted"], len(done["prev_kvs"])) == (5, 5)
    assert done["header"]["revision"] == before + 3


@pytest.mark.parametrize("words", [["backup", "restore"], ["restore"], ["set"]])
def test_another_word_is_not_taken_for_a_typo(words: list[str]) -> None:
    """`backup create FILE` would replace the file that was to be restored."""
    error = run("kvctl", *words, "FILE").error
    assert "No such command" in error
    assert "Did you mean" not in error


def test_global_options_work_before_or_after_the_subcommand(cluster: Cluster) -> None:
    endpoints = ",".join(cluster.endpoints)
    assert run("kvctl", "put", "g", "1", "--endpoints", endpoints).ok() == b"OK\n"
    before = run("kvctl", "--endpoints", endpoints, "-w", "json", "get", "g").ok()
    assert json.loads(before)["count"] == 1
    assert run("kvctl", "get", "g", KVCTL_ENDPOINTS=endpoints).ok() == b"g\n1\n"
    assert run("kvctl", "get", "g", ETCDCTL_ENDPOINTS=endpoints).ok() == b"g\n1\n"


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["nope"], "kvctl --help"),
        (["lease", "grnt"], "Did you mean 'grant'"),
        (["get"], "kvctl get --help"),
        (["get", "k", "--bogus"], "--bogus"),
        (["get", "k", "--prefix", "--from-key"], "choose only one"),
        (["get", "k", "l", "--prefix"], "choose only one"),
        (["get", "k", "--sort-by=x"], "--sort-by"),
        (["get", "k", "--order=x"], "--order"),
        (["get", "k", "--consistency=x"], "consistency"),
        (["get", "k", "--print-value-only", "-w", "json"], "-w simple"),
        (["get", "k", "-w", "xml"], "xml"),
        (["put", "k", "v", "-w", "table"], "does not support -w table"),
        (["put", "k", "v", "--ignore-value"], "--ignore-value"),
        (["put", "k", "v", "--lease=xyz"], "hexadecimal"),
        (["get", "k", "--command-timeout=soon"], "duration"),
        (["get", "k", "--config=/nonexistent.yaml"], "cannot be read"),
        (["compact", "x"], "kvctl compact --help"),
        (["import", "somewhere"], "--prefix"),
        (["history", "--prefix"], "KEY"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_usage_error_exits_with_2(arguments: list[str], text: str) -> None:
    run("kvctl", *arguments).failed(2, text)


def test_unreachable_cluster_exits_with_3() -> None:
    [port] = free_ports(1)
    for arguments in (["get", "k"], ["put", "k", "v"], ["watch", "k"], ["txn"], ["endpoint", "status"]):
        outcome = run(
            "kvctl", f"--endpoints=127.0.0.1:{port}", "--dial-timeout=100ms", "--command-timeout=1s", *arguments
        )
        assert outcome.code == 3, (arguments, outcome.error)
        assert "Traceback" not in outcome.error


def test_server_error_exits_with_1(cluster: Cluster) -> None:
    kvctl(cluster, "get", "").failed(1, "key is not provided")
    kvctl(cluster, "get", "k", "--rev=100000").failed(1, "future revision")
    kvctl(cluster, "txn", stdin=b"garbage\n\n\n").failed(1, "malformed comparison: garbage")
    kvctl(cluster, "put", "k", stdin=b"x" * (1536 * 1024 + 1)).failed(1, "request is too large")
    kvctl(cluster, "get", "k", "--endpoints=ftp://127.0.0.1:1").failed(1, "only http://")


def test_unhealthy_endpoint_is_reported_along_with_healthy_ones(cluster: Cluster) -> None:
    [port] = free_ports(1)
    both = f"--endpoints={cluster.endpoints[0]},127.0.0.1:{port}"
    for timeout in growing_timeouts():
        health = run("kvctl", both, f"--dial-timeout={timeout}s", "endpoint", "health", "-w", "json")
        status = run("kvctl", both, f"--dial-timeout={timeout}s", "endpoint", "status")
        if json.loads(health.out)[0]["health"] and status.out:  # the healthy member responded in time
            break
    health.failed(1, "unhealthy cluster")
    assert [entry["health"] for entry in json.loads(health.out)] == [True, False]
    status.failed(3, "1 of 2 endpoints did not respond")
    assert status.out.startswith(cluster.endpoints[0].encode())


def test_cluster_flag_queries_all_members(cluster: Cluster) -> None:
    one = f"--endpoints={cluster.endpoints[0]}"
    for subcommand in ("status", "hashkv", "health"):
        lines = run("kvctl", one, "endpoint", subcommand, "--cluster").ok().decode().splitlines()
        assert {line.split(",")[0].split(" ")[0] for line in lines} == {f"http://{url}" for url in cluster.endpoints}


def test_history_prints_changes_in_each_output_format(cluster: Cluster) -> None:
    if cluster.kind == "etcd":
        kvctl(cluster, "history").failed(1, "does not support it")
        return
    kvctl(cluster, "put", "hi/a", "1").ok()
    kvctl(cluster, "del", "hi/a").ok()
    first, second = kvctl(cluster, "history", "hi/a").ok().decode().splitlines()
    revision, when, member, kind, key, value = first.split("\t")
    assert (kind, key, value) == ("PUT", "hi/a", "1")
    assert when.endswith("Z")
    assert int(member, 16) > 0
    assert second.split("\t")[3] == "DELETE"
    [change] = [
        json.loads(line)
        for line in kvctl(cluster, "history", "hi/", "--prefix", "--limit=1", "-w", "json").ok().splitlines()
    ]
    assert change["kv"]["mod_revision"] == int(revision)
    assert b"| REVISION |" in kvctl(cluster, "history", "--from", revision, "-w", "table").ok()
    assert (
        b'"Type" : DELETE' in kvctl(cluster, "history", "hi/a", "--from", str(int(revision) + 1), "-w", "fields").ok()
    )


def test_kvctl_exits_quietly_when_its_output_pipe_closes(cluster: Cluster) -> None:
    for number in range(3):
        kvctl(cluster, "put", f"p/{number}", stdin=b"x" * 500_000).ok()
    command = f"{program('kvctl')} --endpoints={cluster.endpoints[0]} get p/ --prefix | head -c 10"
    outcome = subprocess.run(command, shell=True, capture_output=True, env=environment(), check=True)
    assert (outcome.stdout, outcome.stderr) == (b"p/0\nxxxxxx", b"")


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script_is_shown_and_installed(tmp_path: object, shell: str) -> None:
    script = run("kvctl", "completion", "show", shell).ok().decode()
    assert "_KVCTL_COMPLETE" in script
    installed = run("kvctl", "completion", "install", shell, HOME=str(tmp_path)).ok().decode()
    path = installed.split("wrote ")[1].split(";")[0]
    assert path.startswith(str(tmp_path))
    with open(path) as file:
        assert file.read().strip() == script.strip()


def test_completion_suggests_subcommands_and_options() -> None:
    def words(line: str) -> list[str]:
        more = {"_KVCTL_COMPLETE": "complete_bash", "COMP_WORDS": line, "COMP_CWORD": str(len(line.split(" ")) - 1)}
        return run("kvctl", **more).out.decode().split()

    assert words("kvctl endp") == ["endpoint"]
    assert words("kvctl endpoint ") == ["status", "health", "hashkv"]
    assert "--prefix" in words("kvctl get --p")


@pytest.mark.parametrize("words", [["kvctl"], ["kvctl", "lease"]])
def test_group_without_a_subcommand_prints_its_help(words: list[str]) -> None:
    done = run(*words)
    assert (done.code, done.error) == (2, run(*words, "--help").ok().decode())


def test_help_has_examples_and_exit_codes() -> None:
    top = run("kvctl", "--help").ok().decode()
    subcommands = [
        "put",
        "get",
        "del",
        "txn",
        "watch",
        "compact",
        "history",
        "import",
        "export",
        "member list",
        "version",
    ]
    for subcommand in [*subcommands, "endpoint status", "endpoint health", "endpoint hashkv", "completion install"]:
        assert subcommand.split()[0] in top
        text = run("kvctl", *subcommand.split(), "--help").ok().decode()
        assert "Exit codes" in text
        assert f"kvctl {subcommand}" in text.replace("Usage: kvctl", "") or subcommand == "version"


def test_help_lists_each_command_once_and_before_the_options() -> None:
    text = run("kvctl", "--help").ok().decode()
    commands, _, options = text.partition("\nOptions:\n")
    listed = re.findall(r"^  (\S+)", commands, re.MULTILINE)
    assert sorted(listed) == sorted({path.split()[0] for path in SUBCOMMANDS})
    assert "\nKeys, watches and history:\n  put " in commands
    assert listed[:6] == ["put", "get", "del", "txn", "watch", "history"]
    assert "--endpoints" in options
    assert "Exit codes" in options


@pytest.mark.parametrize(("group", "first"), [("history", "log"), ("subscription", "list")])
def test_help_of_a_group_lists_its_commands_before_the_options(group: str, first: str) -> None:
    commands, _, options = run("kvctl", group, "--help").ok().decode().partition("\nOptions:\n")
    assert f"\nCommands:\n  {first} " in commands
    assert "--help" in options


def test_every_registered_subcommand_can_be_built_and_has_help() -> None:
    root = build()
    built = {name: root.get_command(None, name) for name in root.list_commands(None)}
    for group in ("history", "check", *GROUPS):
        below = built.pop(group) if group in GROUPS else built[group]
        built |= {f"{group} {name}": below.get_command(None, name) for name in below.list_commands(None)}
    assert set(built) == {*SUBCOMMANDS, *ALIASES, "snapshot restore"}
    assert all(command.help for command in built.values())
    assert {path for path, command in built.items() if command.hidden} == set(ALIASES)


def test_kvctl_can_be_run_as_a_module() -> None:
    """`kvstore local` runs kvctl this way if the script is not installed."""
    command = [sys.executable, "-m", "kvstore.kvctl.main", "version"]
    done = subprocess.run(command, capture_output=True, env=environment(), check=True)
    assert done.stdout == run("kvctl", "version").ok()


def test_command_imports_only_its_own_module_and_no_slow_libraries() -> None:
    code = (
        "import os, sys; from kvstore.kvctl.main import main\n"
        "slow = ('kvstore.kvctl.commands.', 'grpc', 'google.protobuf', 'tenacity', 'yaml', 'rich')\n"
        "os._exit = lambda code: print([name for name in sys.modules if name.startswith(slow)], flush=True)\n"
        "main()"
    )
    command = [sys.executable, "-c", code, "-w", "simple", "version"]
    output = subprocess.run(command, capture_output=True, check=True, env=environment()).stdout
    assert output.splitlines()[-1] == b"['kvstore.kvctl.commands.version']"


@pytest.mark.parametrize("arguments", [("put", "modules", "few"), ("get", "modules")], ids=["put", "get"])
def test_get_and_put_load_no_slow_libraries(cluster: Cluster, arguments: tuple[str, ...]) -> None:
    code = (
        "import os, sys; from kvstore.kvctl.main import main\n"
        "os._exit = lambda code: print(int(code), *sys.modules, flush=True)\n"
        "main()"
    )
    command = [sys.executable, "-c", code, f"--endpoints={cluster.endpoints[0]}", *arguments]
    output = subprocess.run(command, capture_output=True, check=True, env=environment(), text=True).stdout
    exit_code, *modules = output.splitlines()[-1].split()

    assert exit_code == "0"
    assert "kvstore.client.kv" in modules
    slow = {"rich", "structlog", "grpc", "yaml", "tenacity", "pydantic", "kvstore.tasks", "kvstore.client.sync"}
    if cluster.kind == "etcd" and arguments[0] == "put":
        slow.remove("grpc")  # etcd refuses a call that precedes the put, and the class of that error is grpcio's
    assert not slow.intersection(modules)


def test_importing_the_subcommands_does_not_import_grpc() -> None:
    slow = ("grpc", "google.protobuf", "tenacity", "yaml")
    code = (
        "import importlib, sys; from kvstore.kvctl.main import MODULES\n"
        "for name in MODULES: importlib.import_module('kvstore.kvctl.commands.' + name)\n"
        f"print([name for name in {slow} if name in sys.modules])"
    )
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, check=True).stdout == b"[]\n"


def test_interrupted_watch_exits_with_130(cluster: Cluster) -> None:
    with subprocess.Popen(
        [program("kvctl"), f"--endpoints={cluster.endpoints[0]}", "watch", "i", "--rev=0"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(),
    ) as process:
        deadline = time.monotonic() + 20
        assert process.stdout is not None
        assert process.stderr is not None
        import select

        while not select.select([process.stdout], [], [], 0.2)[0]:
            kvctl(cluster, "put", "i", "1").ok()
            assert time.monotonic() < deadline
        process.send_signal(2)
        process.wait(10)
        assert process.returncode == 130
        assert process.stderr.read() == b""
