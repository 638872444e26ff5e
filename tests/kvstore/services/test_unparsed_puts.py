"""A put that is not parsed goes to the log unchecked, so it must be a valid one."""

import random

from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.services.kv import is_key_and_value
from kvstore.state.txn import is_plain


def test_whatever_passes_is_a_plain_put():
    rng, passed = random.Random(1), 0
    for _ in range(20_000):
        key, value = rng.randbytes(rng.choice([0, 1, 127, 128])), bytes(rng.choice([0, 1, 127, 128, 16_383, 16_384]))
        raw = bytearray(PutRequest(key=key, value=value, ignore_value=not rng.randrange(4)).SerializeToString())
        at = rng.choice([0, len(key) + 2, len(raw)]) + rng.randrange(3)
        raw[at : at + rng.randrange(2)] = rng.randbytes(rng.randrange(2))
        if is_key_and_value(bytes(raw)):
            passed += 1
            assert is_plain(PutRequest.FromString(bytes(raw)))
    assert passed > 1000
