"""Random valid, nearly valid and invalid requests for every path of the JSON gateway.

    generator = Generator(seed, paths)
    generator.request()  # the next Request, to be sent to every server

Bodies are built from the message descriptors, in all the spellings that proto3's JSON mapping allows. The value pools
omit anything that would prevent further comparisons, such as adding a member or enabling auth.
"""

import base64
import json
import random
from dataclasses import dataclass, field
from typing import Any

from kvstore.operations.gateway.json.routes import ROUTES

KEYS = [b"", b"a", b"b", b"c", b"d", b"\0"]
STREAMS = frozenset(path for path, route in ROUTES.items() if route.server_streaming)
# Paths that are not generated, because they block or their responses differ between any two servers. Some have tests of
# their own. After rejecting a member removal, etcd 3.5.1 may not respond for a long time.
LEFT_OUT = {
    *STREAMS,
    *("/v3/lock/lock", "/v3/election/campaign", "/v3/maintenance/downgrade", "/v3/auth/enable"),
    *("/v3/cluster/member/remove",),
}
PATHS = sorted(
    path for path, route in ROUTES.items() if path not in LEFT_OUT and not route.method.startswith("/kvstore")
)
OFTEN = ["/v3/kv/put", "/v3/kv/range", "/v3/kv/txn", "/v3/kv/deleterange", "/v3/lease/grant", "/v3/lease/revoke"]

POOLS: dict[str, list[Any]] = {
    "revision": [0, 0, 0, 1, 2, 3, 5, -1, 10**6],
    "limit": [0, 0, 1, 2, -1, 2**63 - 1],
    "version": [0, 1, 2, 3],
    "lease": [0, 0, 7, 8, 9],
    "ID": [7, 7, 8, 9, 10],
    "sort_order": [0, 1, 2],
    "sort_target": [0, 1, 2, 3, 4],
    "TTL": [600, 700, 9_000_000_000, 9_000_000_001],  # too long to expire during the test
    "peerURLs": ["nope", "http://", "127.0.0.1:1", "http://a:b", "ftp://127.0.0.1:9"],
    "isLearner": [False],
    "targetID": [0, 5],
    "action": [0],
    "alarm": [0],
    "memberID": [0, 5],
    "physical": [False],
    "name": ["", "alice", "bob"],
    "user": ["", "alice", "bob"],
    "role": ["", "reader", "writer"],
    "password": ["", "secret"],
    "hashedPassword": [""],
    "hash": [0],
}
# Invalid field values. Left out are unpadded base64 (etcd 3.6 accepts it), an array for bytes (Go accepts it), and an
# integer written with a decimal point.
WRONG: list[Any] = [None, True, 5, -1, 1.5, 10**30, "x", "", "5", "!!!!", {}, {"a": 1}]
DOCUMENTS = [
    *(b"", b" \n", b"null", b"[]", b"{", b"x", b"5", b'"a"', b"true", b"{}", b"{} trailing", b'{"a":1}{"b":2}'),
    *(
        b'{"leader":"x"}',
        b'{"key":"YQ=="',
        b'{"key":"YQ==",}',
        b"{'key':'YQ=='}",
        b'{"key":NaN}',
        b"\xff\xfe",
        b'{"key":"\\ud800"}',
    ),
]


@dataclass(frozen=True)
class Request:
    path: str
    body: bytes
    method: str = "POST"
    headers: dict[str, str] = field(default_factory=dict)


class Generator:
    def __init__(self, seed: int, paths: list[str]) -> None:
        self._random = random.Random(seed)
        self._paths = paths

    def request(self) -> Request:
        draw = self._random
        path = draw.choice(OFTEN) if draw.random() < 0.6 else draw.choice(self._paths)
        kind = draw.random()
        if kind < 0.08:
            return Request(path, draw.choice(DOCUMENTS))
        value = self._message(ROUTES[path].request.DESCRIPTOR, 0)
        if path == "/v3/auth/role/grant":  # etcd 3.6 rejects an invalid range, but 3.5 stores it
            value["perm"] = {"permType": draw.choice([0, "WRITE"]), "key": "YQ=="}
        if kind < 0.2 and value and "alarm" not in path:  # an alarm action of -1 crashes etcd 3.5.1
            name = draw.choice(sorted(value))
            if name not in ("sort_target", "sortTarget", "perm"):  # sort target 5 crashes etcd 3.5.1
                value[name] = draw.choice(WRONG)
        if kind > 0.97:
            path = path.replace("/v3/", "/v3beta/")
        elif kind > 0.95:
            path += draw.choice(["/", "x", "?a=b"])
        method = draw.choice(["GET", "PUT", "HEAD", "DELETE", "PATCH"]) if 0.93 < kind < 0.95 else "POST"
        if draw.random() < 0.05:
            value["unknownField"] = draw.choice(WRONG)
        body = json.dumps(value, indent=draw.choice([None, None, 1])).encode()
        return Request(path, b"" if method == "HEAD" else body, method)

    def _message(self, kind: Any, depth: int) -> dict[str, Any]:
        draw = self._random
        chosen = {one.name for oneof in kind.oneofs if draw.random() < 0.9 for one in [draw.choice(oneof.fields)]}
        value = {}
        for found in kind.fields:
            if found.name == "header" or (found.containing_oneof is not None and found.name not in chosen):
                continue
            if found.containing_oneof is None and draw.random() < 0.4 and found.name not in ("key", "ID", "TTL"):
                continue
            if found.message_type is not None and depth > 2:
                continue
            if found.is_repeated:
                content: Any = [self._one(found, depth) for _ in range(draw.choice([0, 1, 1, 2]))]
            else:
                content = self._one(found, depth)
            value[found.name if draw.random() < 0.8 else found.json_name] = content
        return value

    def _one(self, found: Any, depth: int) -> Any:
        draw = self._random
        if found.message_type is not None:
            return self._message(found.message_type, depth + 1)
        if found.type == found.TYPE_BYTES:
            return base64.b64encode(draw.choice(KEYS)).decode()
        if found.type == found.TYPE_STRING:
            return draw.choice(POOLS.get(found.name, ["", "a"]))
        if found.type == found.TYPE_BOOL:
            return draw.choice(POOLS.get(found.name, [True, False]))
        if found.enum_type is not None:
            known = found.enum_type.values
            one = known[draw.choice(POOLS[found.name])] if found.name in POOLS else draw.choice(known)
            return one.name if draw.random() < 0.5 else one.number
        number = draw.choice(POOLS.get(found.name, [0, 1, 2, 3]))
        return str(number) if draw.random() < 0.5 else number
