"""Below a feature level, apply reads a request as a member does that does not know the fields of that level.

Such a member forwards these fields without checking them, so they may be malformed.
"""

import pytest

from kvstore.client import txn
from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.rpc_pb2 import LeaseGrantRequest
from kvstore.pb.tasks_pb2 import Task, TaskCommand, TaskCompleteRequest, TaskFailRequest
from kvstore.store.state.command import Op, encode_batch, encode_request
from tests.kvstore.queues.state.workflow_fields import CHECKPOINT, MALFORMED, SIGNAL, encoded
from tests.kvstore.store.state.support import MEMBER, Entry, State, state_hash

LEASE = 1
PUT = KeysOp(request_put={"key": b"a"}).SerializeToString()
INCREMENT = KeysOp(request_increment=txn.increment("b")).SerializeToString()


def in_txn(op):
    return encoded(4, encoded(2, op))  # KeysOp.request_txn.success


def attempt(token):
    return TaskCompleteRequest(id="t", token=token).SerializeToString()


def signal_in_txn(_, new):
    return Op.KEYS, in_txn(PUT + new)


def signal_in_nested_txn(_, new):
    return Op.KEYS, in_txn(in_txn(PUT + new))


def signal_in_else_branch(_, new):
    never = txn.mod_revision("missing").equals(1).SerializeToString()
    return Op.KEYS, encoded(4, encoded(1, never), encoded(3, PUT + new))


def signal_after_two_operations(_, new):
    """The last operation in a oneof counts, so stripping must keep the order of the fields."""
    return Op.KEYS, in_txn(INCREMENT + PUT + new)


def signal_in_submission(_, new):
    task = Task(id="u", queue="q").SerializeToString()
    return Op.TASK, encoded(1, encoded(1, task), encoded(15, encoded(2, PUT + new)))


def signal_in_completion(token, new):
    return Op.TASK, encoded(3, attempt(token), encoded(15, encoded(2, PUT + new)))


def checkpoint_in_completion(token, new):
    return Op.TASK, encoded(3, attempt(token), new)


def checkpoint_in_acknowledgement(token, new):
    return Op.ACK, encoded(1, attempt(token), new)


def suspension_in_failure(token, new):
    return Op.TASK, encoded(4, TaskFailRequest(id="t", token=token, is_released=True).SerializeToString(), new)


async def hash_after(path, level, make, new):
    """Apply a request to a store with a running task, and return the hash of the state."""
    state = State(path)
    await state.apply(FeatureLevel(level=level), LeaseGrantRequest(ID=LEASE, TTL=100))
    worker = {"worker": LEASE, "queues": ["q"], "capacity": 1}
    await state.apply(TaskCommand(submit={"tasks": [Task(id="t", queue="q")]}), TaskCommand(work=worker))
    (token,) = state.applier.queues.ledger.running
    request = encode_request(*make(token, new), MEMBER, 1, state.sequence + 1)
    await state.feed([Entry(state.store.applied_index + 1, encode_batch(5000, [request]))])
    found = state_hash(state.store)
    state.close()
    return found


@pytest.mark.parametrize("level", [levels.WRITES, levels.TRANSACTIONS])
@pytest.mark.parametrize(
    ("make", "well_formed"),
    [
        (signal_in_txn, SIGNAL),
        (signal_in_nested_txn, SIGNAL),
        (signal_in_else_branch, SIGNAL),
        (signal_after_two_operations, SIGNAL),
        (signal_in_submission, SIGNAL),
        (signal_in_completion, SIGNAL),
        (checkpoint_in_completion, CHECKPOINT),
        (checkpoint_in_acknowledgement, CHECKPOINT),
        (suspension_in_failure, encoded(8)),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
async def test_field_of_level_5_has_no_effect_at_a_lower_level(tmp_path, level, make, well_formed):
    without = await hash_after(tmp_path / "without", level, make, b"")
    assert await hash_after(tmp_path / "well-formed", level, make, well_formed) == without
    assert await hash_after(tmp_path / "malformed", level, make, MALFORMED) == without


@pytest.mark.parametrize(("make", "new"), [(signal_in_txn, SIGNAL), (checkpoint_in_completion, CHECKPOINT)])
async def test_same_field_has_an_effect_at_level_5(tmp_path, make, new):
    without = await hash_after(tmp_path / "without", levels.WORKFLOWS, make, b"")
    assert await hash_after(tmp_path / "with", levels.WORKFLOWS, make, new) != without


@pytest.mark.parametrize("make", [signal_in_nested_txn, signal_in_submission, signal_in_completion])
async def test_append_has_no_effect_below_level_10(tmp_path, make):
    level = levels.EVENTS - 1
    append = KeysOp(request_append=txn.append("s", "a")).SerializeToString()
    without = await hash_after(tmp_path / "without", level, make, b"")
    assert await hash_after(tmp_path / "well-formed", level, make, append) == without
    assert await hash_after(tmp_path / "malformed", level, make, encoded(9, b"\xff")) == without


@pytest.mark.parametrize("make", [checkpoint_in_completion, checkpoint_in_acknowledgement])
async def test_malformed_acks_have_no_effect_below_level_10(tmp_path, make):
    level = levels.EVENTS - 1
    malformed = b"\x82\x01\x01\xff"  # field 16
    without = await hash_after(tmp_path / "without", level, make, b"")
    assert await hash_after(tmp_path / "malformed", level, make, malformed) == without
