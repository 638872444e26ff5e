"""The public API behaves alike in the plain and the compiled build, although compiled code enforces annotations.

These tests run on both. They use nothing else of the test suite, so that cibuildwheel can run them on each wheel.
"""

import asyncio
import copy
import dataclasses
import gc
import os
import pickle
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from enum import IntEnum
from fractions import Fraction
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import raft
from kvstore import rpc
from kvstore.client import Client, SyncClient, txn
from kvstore.client.errors import ClientError
from kvstore.embedded import Member
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from raft import Config, Configuration, ConfigurationChange, Entry, EntryKind, HardState, Loaded, NodeConfig
from raft.messages import Heartbeat
from raft.runtime import SeededRng
from raft.storage.memory import MemoryStorage
from raft.storage.segmented import SegmentedStorage
from raft.transport.memory import MemoryNetwork, MemoryTransport

LARGEST_ID = 2**64 - 1
ALONE = Configuration((1,))


class Number(IntEnum):
    ONE = 1
    SIXTY = 60


class OwnBytes(bytes):
    pass


class OwnText(str):
    pass


BYTES = [bytes, bytearray, memoryview, OwnBytes]

# The client API


@pytest.fixture(scope="module")
def member() -> Iterator[Member]:
    with Member() as running:
        yield running


@pytest.fixture(scope="module")
def client(member: Member) -> Iterator[SyncClient]:
    with SyncClient([OwnText(member.address)], timeout=60, dial_timeout=60) as connected:
        yield connected


@pytest.mark.parametrize("kind", [*BYTES, bytes.decode, lambda data: OwnText(data.decode())])
def test_keys_and_values_may_be_any_bytes_or_text(client: SyncClient, kind: Any) -> None:
    client.put(kind(b"key"), kind(b"put"))
    assert client.txn(
        when=(txn.value(kind(b"key")).equals(kind(b"put")),), then=(txn.put("key", kind(b"txn")),)
    ).succeeded
    assert client.get(kind(b"key")).value == b"txn"
    client.delete(kind(b"k"), prefix=1)
    assert client.get("key").value is None


@pytest.mark.parametrize("timeout", [None, 0, 60, 60.0, Number.SIXTY, Fraction(121, 2), 10**12, float("inf")])
def test_a_timeout_may_be_any_number(client: SyncClient, timeout: Any) -> None:
    client.put("timed", "x", timeout=timeout)
    assert client.get("timed", limit=Number.ONE, timeout=timeout).value == b"x"


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"key": 5}, TypeError),
        ({"key": None}, TypeError),
        ({"key": ""}, ClientError),
        ({"timeout": "5"}, TypeError),
        ({"timeout": 10**400}, OverflowError),
        ({"revision": 2**64}, ValueError),
        ({"revision": 2**63 - 1}, ClientError),
    ],
)
def test_invalid_client_arguments_raise_the_same_errors_in_both_builds(
    client: SyncClient, arguments: Any, error: type[Exception]
) -> None:
    client.get("key")  # a call that has to connect limits its timeout before the compiled code gets it
    with pytest.raises(error):
        client.get(**{"key": "key"} | arguments)


async def test_async_call_accepts_an_infinite_timeout(member: Member) -> None:
    async with Client([member.address], dial_timeout=60) as client:
        await client.put("endless", "x", timeout=float("inf"))
        assert (await client.get("endless", timeout=float("inf"))).value == b"x"


async def test_channel_accepts_metadata_as_lists_tuples_or_a_dict(member: Member) -> None:
    async with rpc.make_channel(member.address, implementation="native") as channel:
        call = rpc_pb2_grpc.KVStub(channel).Range
        request = rpc_pb2.RangeRequest(key=b"key")
        for metadata in ([["a", "b"]], (("a-bin", bytearray(b"\xff")),), {"a": OwnText("b")}):
            await call(request, metadata=metadata, timeout=Fraction(60), wait_for_ready=1)
        with pytest.raises(ValueError, match="metadata was invalid"):
            call(request, metadata=[("a", "\n")])


# The value types of the raft package


def raw_leader(kind: type[raft.RawNode] = raft.RawNode) -> raft.RawNode:
    """Return the leader of a cluster of one."""
    storage = MemoryStorage(ALONE)
    raw = kind(Config(node_id=1), storage, storage.load(), 0, SeededRng(1))
    while raw.role is not raft.Role.LEADER:
        raw.tick(True)
        ready = raw.ready()
        storage.save(ready.hard_state, ready.entries, True)
        raw.saved(ready)
    return raw


ARGUMENTS: dict[type, tuple[Any, ...]] = {
    Entry: (1, 2, b"data"),
    HardState: (1, LARGEST_ID, 3),
    Configuration: ((1, LARGEST_ID), (3,)),
    ConfigurationChange: ((1,), (2,), (3,), b"context"),
    raft.SnapshotMeta: (1, 2, ALONE),
    raft.ReadState: (1, 2),
    raft.Ready: (None, [Entry(1, 1, b"")], [], [], [], [], True, None, []),
    raft.ProgressStatus: (1, 2, raft.ProgressState.PROBE, True, 0, 0, 0),
    Loaded: (HardState(1, 1, 1), ALONE),
    raft.ProposalQueue: (1e6,),
    Heartbeat: (1, 2, 3, 4),
}
COPIES = [copy.copy, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))]


def public_values(instance: object) -> dict[str, object]:
    values = {name: getattr(instance, name) for name in dir(instance) if not name.startswith("_")}
    return {name: value for name, value in values.items() if not callable(value)}


@pytest.mark.parametrize("kind", ARGUMENTS)
def test_values_can_be_copied_and_pickled(kind: type) -> None:
    value = kind(*ARGUMENTS[kind])
    for copied in COPIES:
        assert type(copied(value)) is kind
        assert public_values(copied(value)) == public_values(value)


@pytest.mark.parametrize(
    "kind", [kind for kind in ARGUMENTS if not dataclasses.is_dataclass(kind) and kind is not Heartbeat]
)
def test_a_subclass_of_a_value_keeps_its_attributes(kind: type) -> None:
    value = type("Own", (kind,), {})(*ARGUMENTS[kind])
    value.note = "own"
    assert public_values(copy.deepcopy(value)) == public_values(value)
    reference = weakref.ref(value)
    del value
    assert reference() is None


def test_a_pickle_of_the_plain_build_loads() -> None:
    state = b"(N(dVterm\nI1\nsVvote\nI2\nsVcommit\nI3\nst"
    assert pickle.loads(b"\x80\x02craft.types\nHardState\n)\x81" + state + b"b.") == HardState(1, 2, 3)


@pytest.mark.parametrize("kind", BYTES)
def test_value_types_accept_any_bytes_like_object_and_any_collection(kind: Any) -> None:
    assert Entry(True, Number.ONE, kind(b"x"), 2) == Entry(1, 1, b"x", EntryKind.CONFIGURATION)
    assert Entry(1, 1, b"", 1).kind is EntryKind.NOOP
    assert Configuration([2, 1], {3}, range(4, 5)) == Configuration((1, 2), (3,), (4,))
    assert Configuration.unpack(kind(ALONE.pack() + b"x")) == (ALONE, b"x")
    change = ConfigurationChange([1], {2: "url"}, iter([3]), kind(b"x"))
    assert (change.voters, change.learners, change.removed, change.context) == ((1,), (2,), (3,), b"x")
    assert raft.SnapshotMeta(1, 1, ALONE, kind(b"x")).context == b"x"


def test_invalid_raft_values_raise_the_same_errors_in_both_builds() -> None:
    for make in (
        lambda: Entry(1, 1, "text"),
        lambda: Entry(1, 1, None),
        lambda: Configuration(None),
        lambda: ConfigurationChange(context=5),
        lambda: Config(node_id="1"),
        lambda: NodeConfig(core=Config(node_id=1), tick_seconds=None),
        lambda: raw_leader().propose(["text"]),
    ):
        with pytest.raises(TypeError):
            make()
    with pytest.raises(ValueError, match="EntryKind"):
        Entry(1, 1, b"", 9)


# The node classes of the raft package


class OwnRawNode(raft.RawNode):
    pass


@pytest.mark.parametrize("kind", [raft.RawNode, OwnRawNode])
@pytest.mark.parametrize("copied", COPIES[1:])
def test_copy_of_a_raw_node_is_independent_of_the_original(kind: type[raft.RawNode], copied: Any) -> None:
    raw = raw_leader(kind)
    raw.note = "own"
    other = copied(raw)
    other.propose((bytearray(b"a"), memoryview(b"b")))
    assert [entry.data for entry in other.ready().entries[-2:]] == [b"a", b"b"]
    assert (type(other), other.note, other.last_index) == (kind, "own", raw.last_index + 2)
    assert copied(raw.status()) == raw.status()
    assert weakref.ref(raw)() is raw


class Commands(raft.SmallStateMachine):
    seen = b""

    def command(self, data: bytes) -> None:
        self.seen += data

    def dump(self) -> bytes:
        return self.seen

    def restore(self, state: bytes) -> None:
        self.seen = state


@asynccontextmanager
async def running(kind: type[raft.Node], storage: Any, machine: Commands, **more: Any) -> AsyncIterator[raft.Node]:
    """Run a single-node cluster whose settings deliberately have other types than their annotations say."""
    core = Config(node_id=Number.ONE, pre_vote=1, check_quorum=0, append_bytes_max=1e6, apply_bytes_max=float("inf"))
    sizes = {"catch_up_bytes": 1e6, "inline_bytes_max": 1e6}
    config = NodeConfig(core=core, tick_seconds=Fraction(1, 200), thrift_seconds=False, **sizes)
    storage.load()
    storage.reset(0, 0, ALONE, bytearray(b"context"))
    loaded = Loaded(HardState(0, 0, 0), ALONE, (), memoryview(b"context"))
    node = kind(config, storage, machine, MemoryTransport(MemoryNetwork(), 1), loaded=loaded, **more)
    await node.start()
    try:
        await node.wait_applied(await node.read_index())
        yield node
    finally:
        await node.stop()


async def until_seen(machine: Commands, commands: bytes) -> None:
    while machine.seen != commands:
        await asyncio.sleep(0.001)


async def test_node_accepts_any_bytes_like_proposal_and_survives_invalid_ones(tmp_path: Path) -> None:
    machine = Commands(tmp_path / "state")
    storage = SegmentedStorage(tmp_path / "log", segment_bytes=1e6, cache_bytes=1e6)
    async with running(raft.Node, storage, machine) as node:
        for bad in ("text", None, 5):
            with pytest.raises(TypeError):
                node.propose(bad)
        for kind in BYTES:
            node.propose(kind(b"x"))
        await until_seen(machine, b"xxxx")
        await node.change_configuration(ConfigurationChange(learners=[LARGEST_ID], context=bytearray(b"url")))
        assert node.status().configuration.learners == (LARGEST_ID,)
        await node.compact(float(machine.save()))


async def test_a_node_calls_the_methods_of_subclasses(tmp_path: Path) -> None:
    called = set()

    class OwnNode(raft.Node):
        def __init__(self, *arguments: Any, name: str, **more: Any) -> None:
            self.name = name
            super().__init__(*arguments, **more)

        def wake(self) -> None:
            called.add(self.name)
            super().wake()

    class OwnStorage(SegmentedStorage):
        def save(self, *arguments: Any) -> None:
            called.add("storage")
            super().save(*arguments)

    class OwnQueue(raft.ProposalQueue):
        def take(self, *arguments: Any) -> list[bytes]:
            called.add("queue")
            return super().take(*arguments)

    machine = Commands(tmp_path / "state")
    async with running(OwnNode, OwnStorage(tmp_path / "log"), machine, name="node", proposals=OwnQueue()) as node:
        called.clear()
        node.propose(b"x")
        await until_seen(machine, b"x")
    assert called == {"node", "storage", "queue"}


async def test_node_accepts_a_duck_typed_storage(tmp_path: Path) -> None:
    class Wrapper:
        def __getattr__(self, name: str) -> Any:
            return getattr(storage, name)

    storage = MemoryStorage(ALONE)
    machine = Commands(tmp_path / "state")
    async with running(raft.Node, Wrapper(), machine) as node:
        node.propose(b"x")
        await until_seen(machine, b"x")


def test_the_log_can_be_read_while_a_compaction_closes_its_files(tmp_path: Path) -> None:
    """Closing a file releases the GIL, so the event loop can read the log while the compaction is updating it."""
    storage = SegmentedStorage(tmp_path, segment_bytes=4096)
    storage.load()
    storage.reset(0, 0, ALONE)
    for index in range(1, 6):
        storage.save(HardState(1, 1, index), [Entry(index, 1, bytes(4000))], True)
    sizes = []
    close = os.close

    def read_and_close(descriptor: int) -> None:
        sizes.append(storage.bytes_stored())
        close(descriptor)

    with mock.patch("os.close", read_and_close):
        storage.compact(3, ALONE)
    assert len(sizes) >= 3
    assert set(sizes) == {storage.bytes_stored()}
    storage.close()


def test_save_does_not_modify_the_segment_list_that_a_reader_holds(tmp_path: Path) -> None:
    """A compiled comprehension writes past the end of its result if its source grows meanwhile."""
    storage = SegmentedStorage(tmp_path, segment_bytes=4096)
    storage.load()
    storage.reset(0, 0, ALONE)
    held = storage._segments
    for index in range(1, 4):
        storage.save(None, [Entry(index, 1, bytes(4000))], True)
    assert (len(held), len(storage._segments)) == (1, 3)
    storage.close()


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_finalizer_can_call_the_coroutine_that_is_being_destroyed(tmp_path: Path) -> None:
    calls = []

    class Finalized(ConfigurationChange):
        def __del__(self) -> None:
            calls.append(node.change_configuration(ConfigurationChange(learners=[3])))

    async with running(raft.Node, SegmentedStorage(tmp_path / "log"), Commands(tmp_path / "state")) as node:
        dropped = node.change_configuration(Finalized(learners=[2]))
        del dropped
        await calls[0]
        assert node.status().configuration.learners == (3,)


def test_objects_support_new_attributes_patching_and_weak_references(tmp_path: Path) -> None:
    transport = MemoryTransport(MemoryNetwork(), 1)
    config = NodeConfig(core=Config(node_id=1))
    makers = {
        "wake": lambda: raft.Node(config, MemoryStorage(ALONE), Commands(tmp_path / "state"), transport),
        "tick": raw_leader,
        "take": raft.ProposalQueue,
        "load": lambda: SegmentedStorage(tmp_path),
        "save": lambda: MemoryStorage(ALONE),
    }
    for method, make in makers.items():
        instance = make()
        instance.note = "own"
        assert copy.copy(instance).note == "own"
        with mock.patch.object(instance, method, return_value="patched"):
            assert getattr(instance, method)() == "patched"
        reference = weakref.ref(instance)
        del instance
        gc.collect()
        assert reference() is None


@pytest.mark.parametrize("base", [raft.LogReader, raft.LogStorage, raft.ProposalSource, raft.Rng, raft.Tracer])
def test_an_incomplete_subclass_is_refused(base: type) -> None:
    with pytest.raises(TypeError, match="abstract"):
        type("Incomplete", (base,), {})()
