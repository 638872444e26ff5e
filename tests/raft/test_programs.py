"""SyncMember in real processes: the recovery of the README, members of release 0.6, and what ordinary programs do."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import build_of, commit_of
from tests.support.installs import ROOT
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

RELEASE = "da65bb20"
# Runs each line of its input, and prints the value of `answer`.
PROGRAM = """
import json, os, signal, sys, threading
from pathlib import Path
import raft
from raft import State, SyncMember

class Counter(State):
    value = 0

    def apply(self, amount):
        self.value += amount
        return self.value

def serve():
    global answer
    for line in sys.stdin:
        answer = None
        try:
            exec(json.loads(line), globals())
        except Exception as error:
            answer = f"{type(error).__name__}: {error}"
        print(json.dumps(answer), flush=True)

directory, address, *peers = sys.argv[1:]
threading.Thread(target=serve).start()  # the main thread returns
"""


class Program:
    def __init__(self, folder, source, name, address, peers):
        # The members of release 0.6 need the main thread.
        script = PROGRAM if source == ROOT else PROGRAM.replace("threading.Thread(target=serve).start()", "serve()")
        self.process = subprocess.Popen(
            [sys.executable, "-c", script, name, address, *peers],
            cwd=folder,
            env={**os.environ, "PYTHONPATH": str(source)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert Path(self.ask("raft.__file__")).is_relative_to(source)

    def run(self, statements):
        print(json.dumps(statements), file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def ask(self, expression):
        return self.run(f"answer = {expression}")

    def start(self, options=""):
        assert self.run(f"member = SyncMember(Counter(), directory, address, peers, {options}); member.start()") is None
        return self

    def add(self, amount):
        return self.ask(f"member.execute({amount}, timeout=60)")

    def value(self):
        return self.ask("member.read(lambda counter: counter.value, timeout=60)")

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def program(tmp_path):
    programs = []

    def program(name, address, peers=(), source=ROOT):
        programs.append(Program(tmp_path, source, name, address, peers))
        return programs[-1]

    yield program
    for started in programs:
        started.kill()
        started.process.communicate()


@pytest.fixture
def release():
    try:
        return Path(build_of(commit_of(RELEASE)))
    except OSError as error:
        pytest.skip(f"machine limit: {error}")


def addresses(count):
    return sorted(f"127.0.0.1:{port}" for port in free_ports(count))


@pytest.mark.parametrize("is_of_the_release", [False, True], ids=["0.7", "0.6"])
def test_recipe_of_the_readme_rescues_all_data_after_two_of_three_directories_are_lost(
    program, request, is_of_the_release
):
    source = request.getfixturevalue("release") if is_of_the_release else ROOT
    [recipe] = re.findall(r"```py\n(.*?)```", (ROOT / "raft/README.md").read_text(), re.DOTALL)
    rescue, restore = recipe.split("\n\n")
    peers = addresses(3)
    old = [program(f"old {at}", at, peers, source).start() for at in peers]
    assert [old[number % 3].add(1) for number in range(30)] == [*range(1, 31)]
    assert old[2].value() == 30
    for member in old:
        member.kill()

    remaining = program(f"old {peers[2]}", peers[2], peers).start()
    assert remaining.run(rescue) is None
    new = [program(f"new {at}", at, peers) for at in peers]
    assert [member.run(restore + "member.start()") for member in new] == [None] * 3
    assert [member.value() for member in new] == [30] * 3
    assert [member.add(1) for member in new] == [31, 32, 33]


@pytest.mark.parametrize("old", [(0, 1, 2), (0,), (1, 2)], ids=["upgrade", "0.6 bootstraps", "0.7 bootstraps"])
def test_members_of_both_releases_serve_together_and_open_each_others_directories(program, release, old):
    peers = addresses(3)
    sources = {at: release if number in old else ROOT for number, at in enumerate(peers)}
    options = "checkpoint_seconds=0.2"
    members = {at: program(at, at, peers, sources[at]).start(options) for at in peers}
    total = 0
    for address in [*peers, None]:
        assert [member.add(1) for member in members.values()] == [total + 1, total + 2, total + 3]
        total += 3
        assert [member.value() for member in members.values()] == [total] * 3
        if address:
            members[address].kill()
            other = ROOT if sources[address] == release else release
            members[address] = program(address, address, peers, other).start(options)


def test_member_that_was_down_during_a_failure_and_an_upgrade_catches_up(program, release):
    peers = addresses(3)
    options = "checkpoint_seconds=0.2"
    old = [program(at, at, peers, release) for at in peers]
    short = "Counter.apply = lambda self, n, apply=Counter.apply: apply(self, n) if n else bytes(1 << 60)"
    for member in old:
        member.run(short)
        member.start(options)
    assert old[2].add(1) == 1
    old[2].kill()
    assert old[0].add(0).startswith("MemoryError")
    index = old[0].ask("member._member._life.machine.applied_index")
    for member in old[:2]:
        wait_for(lambda at=member: at.ask("member._member._life.machine.saved_index") >= index, "a save")
    for member in old[:2]:
        member.kill()
    new = [program(at, at, peers) for at in peers]
    for member in new:
        member.run(short)
        member.start(options)
    assert [member.add(1) for member in new] == [2, 3, 4]


def test_member_of_the_previous_release_joins_and_gets_the_first_state(program, release):
    first, second = addresses(2)
    founder = program("first", first)
    founder.run("Counter.__init__ = lambda self: setattr(self, 'value', 100)")
    assert founder.start().value() == 100
    assert program("second", second, source=release).start(f"join={first!r}").add(1) == 101


def test_blocking_member_is_operated_after_the_main_thread_and_lets_the_process_exit(program):
    peers = addresses(2)
    members = [program(at, at, peers).start("checkpoint_seconds=0.2") for at in peers]
    members[0].run("values = member.watch(lambda counter: counter.value, timeout=60)")
    assert members[0].ask("next(values)") == 0
    members[1].add(5)
    assert members[0].ask("next(values)") == 5
    assert members[0].run("member.transfer_leadership(timeout=60)") is None
    wait_for(lambda: members[1].ask("member.status()['role']") == "leader", "the handover")
    assert members[1].run("with member.leadership() as (term, _): answer = member.execute(1, term=term)") == 6
    assert members[1].ask("member.execute(1, term=term - 1)").startswith("NotLeader")
    for member in members:
        member.process.stdin.close()
        member.process.stdin = None
        assert member.process.wait(60) == 0


FORK = """
reader, writer = os.pipe()
if (child := os.fork()) == 0:
    errors = []
    member.__exit__()
    own = SyncMember(Counter(), "child", address)
    for call in (member.stop, member.leadership().__enter__, lambda: member._member.execute(1).send(None), own.start):
        try:
            call()
        except raft.Stopped as error:
            errors.append(str(error))
    os.write(writer, json.dumps(errors).encode())
    os.closerange(0, 3)
    signal.pause()
os.close(writer)
answer = child, json.loads(os.read(reader, 1000))
"""


def test_forked_child_cannot_call_the_member_and_holds_neither_its_lock_nor_its_port(program, monkeypatch):
    monkeypatch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")  # as the README asks of a program that forks
    peers = addresses(2)
    parent, other = (program(at, at, peers).start() for at in peers)
    parent.add(1)
    child, errors = parent.run(FORK)
    try:
        assert ["after a fork" in error for error in errors[:3]] == [True] * 3
        assert "`spawn`" in errors[3]
        assert (parent.add(1), other.add(1)) == (2, 3)
        parent.kill()
        assert program(peers[0], peers[0], peers).start().add(1) == 4
    finally:
        os.kill(child, 9)


def test_blocking_member_names_gevent_as_the_obstacle():
    script = "from gevent import monkey; monkey.patch_all(); import raft, tests.raft.account as a; "
    script += "raft.SyncMember(a.Account(), 'unused', '127.0.0.1:1')"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, cwd=ROOT, check=False)
    assert "which gevent has patched" in done.stderr
