"""Tests that the tables of RPCs and of task commands are complete and consistent."""

import re
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.common.rpcs import REPEATED, RPCS, Idempotency, Rpc, Trait, with_trait
from kvstore.member.services import register
from kvstore.pb.tasks_pb2 import TaskCommand
from kvstore.queues.state.tasks.admission.commands import COMMANDS, Declaration, declaration_of
from kvstore.store.state.command import UnknownRequest
from tests.kvstore.store.services.member import RunningMember

PROTO = Path(__file__).parents[3] / "proto"
# Only members call these, on the peer port, which has no users, audit log or JSON gateway.
PEER_SERVICES = ("/kvstore.v1.Leader/", "/raft.v1.Peer/")


def paths_in(source: str) -> set[str]:
    paths = set()
    names = {}
    for keyword, name in re.findall(r"^\s*(package|service|rpc)\s+([\w.]+)", source, re.MULTILINE):
        names[keyword] = name
        if keyword == "rpc":
            paths.add("/{package}.{service}/{rpc}".format(**names))
    return paths


def test_table_declares_exactly_the_rpcs_of_the_proto_files() -> None:
    defined = {path for file in PROTO.rglob("*.proto") for path in paths_in(file.read_text())}
    declared = {path for path in RPCS if not path.startswith("/grpc.")}
    assert declared == {path for path in defined if not path.startswith(PEER_SERVICES)}


def test_no_column_has_a_default() -> None:
    assert not Rpc._field_defaults
    assert not Declaration._field_defaults


def test_no_two_rpcs_share_a_route() -> None:
    routes = [route for rpc in RPCS.values() for route in rpc.routes]
    assert len(routes) == len(set(routes))


def test_audit_kind_and_idempotency_agree_on_what_is_a_read() -> None:
    for path, rpc in RPCS.items():
        if rpc.audit != "admin":
            assert (rpc.audit in ("read", "status")) == (rpc.idempotency is Idempotency.READ), path


async def test_only_the_calls_that_the_guard_admits_are_listed_as_repeated(tmp_path: Path) -> None:
    """The guard only checks the calls of a generated servicer, and streams."""
    rpc = Mock()
    async with RunningMember(tmp_path) as member:
        register(rpc, member.server)
    admitted = {call.args[0] for call in rpc.add_calls.call_args_list if call.args[0].startswith("/kvstore.v1.")}
    assert admitted - with_trait(Trait.STEPWISE) == REPEATED


def test_every_task_command_is_declared() -> None:
    assert set(COMMANDS) == set(TaskCommand.DESCRIPTOR.fields_by_name)


def test_undeclared_task_command_gets_no_permissions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(COMMANDS, "cancel")
    with pytest.raises(UnknownRequest):
        declaration_of(TaskCommand(cancel={"id": "t"}))
