"""Tests kvctl's membership commands: their output matches etcdctl's, and errors say what to do."""

import asyncio
import json
import re
import subprocess
import time
from types import SimpleNamespace

import pytest

from kvstore.client import Client, errors
from kvstore.client.types import MemberList
from kvstore.errors import LEADER_CHANGED
from kvstore.kvctl.commands.member import member_id, removed
from kvstore.kvctl.failures import ExitCode, Failure
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import Outcome, environment, etcdctl, kvctl, program
from tests.support.ports import free_ports

HEALTHY_SECONDS = 30.0


def run(tool: str, cluster: Cluster, *arguments: str) -> Outcome:
    """Run a command, and retry while a newly started cluster rejects it as unhealthy."""
    deadline = time.monotonic() + HEALTHY_SECONDS
    while True:
        outcome = kvctl(cluster, *arguments) if tool == "kvctl" else etcdctl(cluster, list(arguments))
        if "unhealthy cluster" not in outcome.error or time.monotonic() > deadline:
            return outcome
        time.sleep(0.2)


def members(cluster: Cluster) -> dict[str, int]:
    """Return the member ids by name. A member that has not started has an empty name."""
    found = json.loads(kvctl(cluster, "member", "list", "-w", "json").ok())["members"]
    return {member.get("name", ""): member["ID"] for member in found}


def steady(output: bytes, new: int) -> object:
    """Normalize the parts of an output that differ between two runs, such as the id of the new member."""
    text = output.replace(b"%16x" % new, b"NEW").replace(b"%d" % new, b"0")
    if text.startswith(b"{"):
        answer = json.loads(text)
        for name in ("member_id", "raft_term"):
            answer.get("header", {}).pop(name, None)
        return (
            list(answer),
            sorted(answer.get("members", []), key=lambda member: int(member["ID"])),
            answer.get("member"),
        )
    by_id = re.compile(rb'(?<=ETCD_INITIAL_CLUSTER=")[^"]*')
    return by_id.sub(lambda match: b",".join(sorted(match[0].split(b","))), text)


@pytest.mark.slow
@pytest.mark.parametrize("write_out", ["simple", "json"])
def test_member_commands_print_the_same_as_etcdctl(cluster: Cluster, write_out: str) -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"

    def play(tool: str) -> list[object]:
        out = ["-w", write_out]
        added = run(tool, cluster, "member", "add", "m9", f"--peer-urls={url}", "--learner", *out).ok()
        known = members(cluster)
        new = known[""]
        voter = known["m2"]
        outputs = [added]
        peers = json.loads(kvctl(cluster, "member", "list", "-w", "json").ok())["members"]
        own = next(member["peerURLs"][0] for member in peers if member["ID"] == voter)
        outputs.append(run(tool, cluster, "member", "update", f"{voter:x}", f"--peer-urls={own}", *out).ok())
        outputs.append(run(tool, cluster, "member", "remove", f"{new:x}", *out).ok())
        run("kvctl", cluster, "move-leader", f"{known['m1']:x}").ok()
        outputs.append(run(tool, cluster, "move-leader", f"{known['m3']:x}", *out).ok())
        return [steady(output, new) for output in outputs]

    ours = play("kvctl")
    time.sleep(1.1 - time.time() % 1)  # a new member's id is derived from the current second
    assert ours == play("etcdctl")


@pytest.mark.slow
def test_membership_errors_tell_the_user_what_to_do(cluster: Cluster) -> None:
    known = members(cluster)
    voter = f"{known['m1']:x}"
    kvctl(cluster, "member", "promote", voter).failed(1, "can only promote a learner member")
    kvctl(cluster, "member", "remove", "abc").failed(1, "member not found", "kvctl member list")
    kvctl(cluster, "member", "remove", "xyz").failed(2, "not a hexadecimal member ID", "kvctl member list")
    kvctl(cluster, "member", "add", "m9").failed(2, "--peer-urls")
    kvctl(cluster, "member", "add", "m9", "--peer-urls=,").failed(2, "--peer-urls is empty")
    kvctl(cluster, "member", "add", "m9", "--peer-urls=x").failed(1, "given member URLs are invalid", "http://")
    kvctl(cluster, "member", "add", "m9", "--peer-urls=http://a:1", "-w", "table").failed(2, "use -w simple or json")
    kvctl(cluster, "move-leader", "abc").failed(1, "bad leader transferee")
    assert members(cluster) == known


@pytest.mark.slow
def test_member_commands_take_a_name(cluster: Cluster) -> None:
    known = members(cluster)
    assert run("kvctl", cluster, "move-leader", "m2").ok().endswith(b" to %x\n" % known["m2"])
    kvctl(cluster, "member", "promote", "m1").failed(1, "can only promote a learner member")
    listed = json.loads(kvctl(cluster, "member", "list", "-w", "json").ok())["members"]
    [url] = next(member["peerURLs"] for member in listed if member["name"] == "m3")
    updated = run("kvctl", cluster, "member", "update", "m3", f"--peer-urls={url}").ok()
    assert updated.startswith(b"Member %16x updated" % known["m3"])


class Listing:
    """A client whose member has the `local` names by ID, while the cluster has agreed on the `current` ones."""

    def __init__(self, local: dict[int, str], current: dict[int, str] | None) -> None:
        self.local = local
        self.current = current  # None without a quorum

    async def member_list(self, *, linearizable: bool = True) -> SimpleNamespace:
        names = self.current if linearizable else self.local
        if names is None:
            raise errors.Unavailable("no leader")
        return SimpleNamespace(members=[SimpleNamespace(id=id_, name=name) for id_, name in names.items()])


NAMES = {0xA1: "m1", 0xB2: "a1", 0xC3: "db", 0xD4: "twin", 0xE5: "twin", 0xF6: ""}


@pytest.mark.parametrize(("text", "expected"), [("m1", 0xA1), ("db", 0xC3), ("a1", 0xA1), ("0xB2", 0xB2), ("99", 0x99)])
async def test_name_selects_a_member_unless_a_member_has_that_id(text: str, expected: int) -> None:
    assert await member_id(Listing(NAMES, NAMES), text) == expected


@pytest.mark.parametrize(
    ("text", "message"), [("twin", "IDs: d4, e5"), ("", "or a member's name"), ("m\x1b", r"'m\\x1b' is not")]
)
async def test_name_that_is_ambiguous_or_unknown_is_a_usage_error(text: str, message: str) -> None:
    with pytest.raises(Failure, match=message) as raised:
        await member_id(Listing(NAMES, NAMES), text)
    assert raised.value.code is ExitCode.USAGE


async def test_name_is_confirmed_by_a_quorum_but_an_id_needs_none() -> None:
    assert await member_id(Listing({1: "m1"}, {2: "m1"}), "m1") == 2
    assert await member_id(Listing(NAMES, None), "a1") == 0xA1
    assert await member_id(Listing(NAMES, None), "99") == 0x99
    with pytest.raises(errors.Unavailable):
        await member_id(Listing(NAMES, None), "m1")


def test_member_removal_is_retried_after_a_leader_change() -> None:
    left = MemberList.__new__(MemberList)

    class Changing(Client):
        """A client whose first removals raise the given errors."""

        def __init__(self, *answers: Exception) -> None:
            self.answers = list(answers)

        async def member_remove(self, member_id: int, *, timeout: float | None = None) -> MemberList:
            if self.answers:
                raise self.answers.pop(0)
            return left

        async def member_list(self, *, linearizable: bool = True, timeout: float | None = None) -> MemberList:
            return left

    changed = errors.Unavailable(LEADER_CHANGED.message)
    gone = errors.NotFound("member not found")
    assert asyncio.run(removed(Changing(changed), 1)) is left
    assert asyncio.run(removed(Changing(changed, gone), 1)) is left
    for refused in gone, errors.Unavailable("unhealthy cluster"):
        with pytest.raises(type(refused)):
            asyncio.run(removed(Changing(refused), 1))


@pytest.mark.slow
def test_peers_lists_each_member_with_its_role_and_links(cluster: Cluster) -> None:
    if cluster.kind == "etcd":
        pytest.skip("not applicable: etcd has no such call")
    found = json.loads(kvctl(cluster, "peers", "-w", "json").ok())["peers"]
    assert {peer["name"] for peer in found} == {"m1", "m2", "m3"}
    assert [peer["role"] for peer in found].count("leader") == 1
    assert all(len(peer["links"]) == 2 and peer["answers"] for peer in found)
    table = kvctl(cluster, "peers", "-w", "table").ok().decode()
    assert [title.strip() for title in table.splitlines()[1].split("|")[1:4]] == ["ID", "NAME", "ROLE"]
    assert len(kvctl(cluster, "peers").ok().splitlines()) == 3


@pytest.mark.slow
def test_member_voters_shows_and_sets_the_target_number_of_voters(cluster: Cluster) -> None:
    if cluster.kind == "etcd":
        pytest.skip("not applicable: etcd has no such call")
    assert kvctl(cluster, "member", "voters").ok() == b"wanted: any, now: 3\n"
    assert kvctl(cluster, "member", "voters", "3").ok() == b"wanted: 3, now: 3\n"
    assert json.loads(kvctl(cluster, "member", "voters", "any", "-w", "json").ok()) == {"wanted": None, "voters": 3}
    for wrong in ("0", "3.5", "many", "-1"):
        kvctl(cluster, "member", "voters", "--", wrong).failed(2, "is not a number of members, such as 3, or any")
    kvctl(cluster, "member", "voters", "4000").failed(1, "at most 100 voters")


@pytest.mark.slow
def test_peers_watch_reports_a_member_that_becomes_unreachable(cluster: Cluster) -> None:
    if cluster.kind == "etcd":
        pytest.skip("not applicable: etcd has no such call")
    command = [program("kvctl"), f"--endpoints={','.join(cluster.endpoints)}", "peers", "--watch", "-w", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment()) as process:
        assert process.stdout is not None

        def silent() -> list[str]:
            assert process.stdout is not None
            return [peer["name"] for peer in json.loads(process.stdout.readline())["peers"] if not peer["answers"]]

        assert silent() == []
        cluster.kill(2)
        while silent() != ["m3"]:
            pass
        process.terminate()
    cluster.start_member(2)
    cluster.wait_ready()


@pytest.mark.slow
def test_time_lists_all_clocks_and_does_not_correct_an_accurate_time(cluster: Cluster) -> None:
    if cluster.kind == "etcd":
        pytest.skip("not applicable: etcd has no such call")
    assert {clock["name"] for clock in json.loads(kvctl(cluster, "time", "-w", "json").ok())["clocks"]} == {
        "m1",
        "m2",
        "m3",
    }
    lines = kvctl(cluster, "time", "--correct").ok().decode().splitlines()
    assert lines[0] == "the cluster's time is not ahead"
    assert lines[1].startswith("cluster time: ")
