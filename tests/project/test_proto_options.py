"""Checks the options that let proto/ generate code for Go and Java beside etcd's clients.

tests/compat/clients/test_generated_code.py runs the generators and their code, but takes too long for CI.
"""

import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet

PROTO = Path(__file__).parents[2] / "proto"
# For each file that kvstore.v1 imports: its package in etcd's Go module, and the class of its descriptor in jetcd.
ETCD = {
    "etcdserverpb/rpc.proto": ("go.etcd.io/etcd/api/v3/etcdserverpb", "io.etcd.jetcd.api.JetcdProto"),
    "mvccpb/kv.proto": ("go.etcd.io/etcd/api/v3/mvccpb", "io.etcd.jetcd.api.Kv"),
}
# The files that the manual generates beside jetcd, and the first words of etcd's messages that jetcd 0.8.7 lacks.
BESIDE_JETCD = [f"kvstore/v1/{name}.proto" for name in ("history", "keys", "quota", "tasks")]
NOT_IN_JETCD = ("AuthStatus", "Downgrade", "LeaseCheckpoint", "LeaseLeases", "LeaseStatus", "RangeStream")


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> list[FileDescriptorProto]:
    out = tmp_path_factory.mktemp("proto") / "descriptors"
    options = [f"-I{PROTO}", "--fatal_warnings", f"--descriptor_set_out={out}"]
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *PROTO.rglob("*.proto")], check=True)
    return list(FileDescriptorSet.FromString(out.read_bytes()).file)


def test_each_package_has_one_go_package_and_java_classes_of_its_own(files: list[FileDescriptorProto]) -> None:
    assert [one.name for one in files if not (one.options.go_package and one.options.java_multiple_files)] == []
    assert len({(one.package, one.options.go_package) for one in files}) == len({one.package for one in files})


def test_imported_files_name_the_packages_of_etcds_clients(files: list[FileDescriptorProto]) -> None:
    imported = {name for one in files if one.package == "kvstore.v1" for name in one.dependency}
    assert {
        one.name: (one.options.go_package, f"{one.options.java_package}.{one.options.java_outer_classname}")
        for one in files
        if one.name in imported and one.package != "kvstore.v1"
    } == ETCD


def test_only_the_rpc_that_the_manual_deletes_needs_messages_that_jetcd_lacks(files: list[FileDescriptorProto]) -> None:
    uses = []
    for file in files:
        if file.name in BESIDE_JETCD:
            uses += [(message.name, field.type_name) for message in file.message_type for field in message.field]
            methods = [method for service in file.service for method in service.method]
            uses += [(method.name, name) for method in methods for name in (method.input_type, method.output_type)]
    lacking = tuple(f".etcdserverpb.{name}" for name in NOT_IN_JETCD)
    assert {user for user, name in uses if name.startswith(lacking)} == {"Leases"}


def test_java_accessors_do_not_collide(files: list[FileDescriptorProto]) -> None:
    """Java gives a string `x` the method getXBytes, and an enum getXValue. protoc does not notice a collision."""
    suffixes = {FieldDescriptorProto.TYPE_STRING: "_bytes", FieldDescriptorProto.TYPE_ENUM: "_value"}
    colliding = [
        f"{message.name}.{field.name}"
        for file in files
        for message in file.message_type
        for taken in [{one.name + suffixes[one.type] for one in message.field if one.type in suffixes}]
        for field in message.field
        if field.name in taken
    ]
    assert colliding == []
