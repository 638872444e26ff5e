"""Results that are built from drafts cannot be told from those of their constructors."""

import dataclasses
import pickle

import pytest

from kvstore.client import Change, Event, KeyValue
from kvstore.pb import history_pb2

KV = {"key": b"k", "value": b"v", "create_revision": 1, "mod_revision": 2, "version": 3, "lease": 4}
MESSAGE = history_pb2.Change(event={"kv": KV}, time=5, index=6, term=7, member=8, user="ann", request_id="r", sub=9)
EVENT = Event("PUT", KeyValue(**KV), None)


@pytest.mark.parametrize(
    ("built", "constructed"),
    [
        (KeyValue.of(MESSAGE.event.kv), EVENT.kv),
        (Event.of(MESSAGE.event), EVENT),
        (Change.of(MESSAGE), Change(EVENT, 5, 6, 7, 8, "ann", "r", 9)),
    ],
)
def test_result_is_a_frozen_dataclass_with_every_field(built, constructed):
    assert type(built) is type(constructed)
    assert dataclasses.asdict(built) == dataclasses.asdict(constructed)
    assert hash(built) == hash(constructed)
    assert pickle.loads(pickle.dumps(built)) == dataclasses.replace(built) == constructed
    with pytest.raises(dataclasses.FrozenInstanceError):
        setattr(built, dataclasses.fields(built)[0].name, None)
