"""Generates requests from the proto descriptors, so that a new RPC or field is tested without being listed here.

Purely random requests are nearly all rejected. So most values come from a small, consistent set or from earlier
responses, and accepted requests are kept and sent again with one part made extreme.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from random import Random

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, EncodeError, Message
from google.protobuf.message_factory import GetMessageClass

BYTES_MAX = 1_600_000  # the largest request, slightly above a member's limit
YEARS_100_MS = 100 * 365 * 86_400_000
QUEUES = ["a", "b", "kvstore/subscription/a"]
KEYS = [b"a", b"b", b"k/", b"k/00001", b"\0", b"kvstore/topics/a/"]
WIDE = [(b"\0", b"\0"), (b"k/", b"k0")]

# Typical values by field name. A value is used only if it has the field's type.
USUAL = {
    "key": KEYS,
    "range_end": [b"\0", b"\0", b"k0", b"c"],
    # The "idle" queues have neither tasks nor workers.
    "queue": [*QUEUES[:2] * 10, *[f"idle{number}" for number in range(8)]],
    "waits_for": [0, 1, 2],
    "queues": QUEUES,
    "id": [*"abcdefgh", ""],
    "then": [*"abcd"],
    "prefix": [b"", b"a", b"k/", b"k/0", b"kvstore/topics/a/", b"kvstore/tasks/"],
    "max_keys": [0, 3, 30_000],
    "cron": ["* * * * *", "0 0 29 2 *"],
    "every_ms": [1000, 60_000],
    "time_zone": ["Europe/Berlin"],
    "capacity": [1, 5, 1000],
    "TTL": [5, 600],
    "ttl_ms": [1, 15, 400, 5000, 86_400_000],
    "value": [b"a", b"b", b"7", b"9223372036854775807"],
    "version": ["3.5", "3.6"],
    "peerURLs": ["http://a:1", "http://b:1"],
    **{name: [1, 2, 3] for name in ("ID", "lease", "worker")},
}
REQUIRED = {
    "key",
    "name",
    "id",
    "tasks",
    "queue",
    "subscription",
    "schedule",
    "worker",
    "queues",
    "capacity",
    "perm",
    "role",
    "user",
    "ID",
    "peerURLs",
    "ttl_ms",
}
PLAIN = {bool: [True], int: [1, 1, 2, 3, 1500], float: [1.0, 100.0], str: ["a", "a", "b"], bytes: [b"a", b"b"]}
EXTREME = {
    bool: [True, False],
    int: [
        *(0, -1, 255, 256, 1000, 100_000, 2**31 - 1, -(2**31), 2**32 - 1, 9 * 10**9, YEARS_100_MS, 10**13, 10**15),
        *(2**63 - 1, -(2**63), 2**64 - 1),
    ],
    float: [0.001, 1e6, 1e-300, 1e300, -1.0, float("inf"), float("nan")],
    str: ["", "\0", "ü" * 64, "x" * 128, "*", "../a", "a/1/2.0", "kvstore/backup", "kvstore/subscription/a"],
    bytes: [b"", b"\0", b"\xff", b"\0" * 300],
}
SIZES = [100, 1000, 3990, 4096, 32_000, 70_000, 1_400_000]
COUNTS = [2, 64, 127, 128, 128, 1000]
DEPTHS = [2, 30, 47, 48, 49]
KEPT_MAX = 30


class Requests:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        # Accepted requests and their nested messages, by type
        self._accepted: dict[Descriptor, list[Message]] = defaultdict(list)
        self._seen: dict[str, list[object]] = defaultdict(list)  # values seen in responses, by field name
        self._attempts: list[tuple[str, int]] = []

    def make(self, descriptor: Descriptor) -> Message:
        rng = self._rng
        request = GetMessageClass(descriptor)()
        self._fill(request, 0)
        for part in _parts(request):
            if self._attempts and {"id", "token"} <= set(part.DESCRIPTOR.fields_by_name) and rng.random() < 0.8:
                part.id, part.token = self._attempts[-1] if rng.random() < 0.5 else self._attempts.pop()
        try:
            for _ in range(rng.choice([0, 0, 1, 1, 2, 3])):
                self._exaggerate(request)
            return type(request).FromString(request.SerializeToString())
        except DecodeError, EncodeError:  # the request is nested too deeply for protobuf
            return self.make(descriptor)

    def sweep(self, descriptor: Descriptor) -> list[Message]:
        """Return variants of an accepted request in which one number is extreme or one list is very long."""
        rng = self._rng
        request = rng.choice(self._accepted[descriptor]) if self._accepted[descriptor] else self.make(descriptor)
        lists = list(_lists(descriptor))
        numbers = [
            (at, field)
            for at, part in enumerate(_parts(request))
            for field, _ in part.ListFields()
            if field.message_type is None and _kind(field) in (int, float)
        ]
        if request.ByteSize() > 20_000 or not (lists or numbers):
            return []
        if lists and (not numbers or rng.random() < 0.6):
            return list(self._with_long_lists(request, rng.choice(lists)))
        at, field = rng.choice(numbers)
        copies = [_anew(request) for _ in EXTREME[_kind(field)]]
        for copy, value in zip(copies, EXTREME[_kind(field)], strict=True):
            _store(list(_parts(copy))[at], field, value)
        return copies

    def _with_long_lists(self, request: Message, path: tuple[FieldDescriptor, ...]) -> Iterator[Message]:
        """Yield copies of the request in which the list at `path` repeats one item many times.

        Each kind of item (each alternative of its oneof) is tried three times. A kind that has a key range is tried
        once more, with a range over all keys and without the list's sibling fields.
        """
        kinds = [field for field in path[-1].message_type.fields if _is_alternative(field)] or [None]
        for kind in kinds * 3:
            items = copy = _anew(request)
            for field in path:
                items = getattr(items, field.name)
            del items[:]
            self._fill(items.add(), len(path))
            if kind is not None:
                items[0].ClearField(kind.name)
                self._set(items[0], kind, len(path))
            self._repeat(items, self._rng.choice([100, 128]), 100_000)
            yield copy
        for kind in kinds:
            if _may_be_wide((kind or path[-1]).message_type):
                holder = copy = _anew(request)
                for field in path[:-1]:
                    holder = getattr(holder, field.name)
                holder.Clear()  # clear the list's sibling fields, which could keep it from being executed
                for _ in range(100):
                    item = getattr(holder, path[-1].name).add()
                    item = getattr(item, kind.name) if kind else item
                    item.key, item.range_end = WIDE[0]
                yield copy

    def accepted(self, request: Message) -> None:
        if request.ByteSize() < 20_000:
            parts = [part for part in _parts(request) if part.ByteSize()]
            for part in [request, *self._rng.sample(parts[1:], min(len(parts[1:]), 5))]:
                self._keep(self._accepted[part.DESCRIPTOR], part)

    def answered(self, response: Message) -> None:
        for part in _parts(response):
            if part.DESCRIPTOR.name == "TaskAttempt":
                self._keep(self._attempts, (part.task.id, part.token))
            for field, value in part.ListFields():
                if field.name in ("id", "ID", "revision", "token") and not field.is_repeated:
                    self._keep(self._seen[field.name], value)

    def _keep(self, kept: list, value: object) -> None:
        kept.append(value)
        del kept[:-KEPT_MAX]

    def _fill(self, message: Message, depth: int) -> None:
        rng = self._rng
        descriptor = message.DESCRIPTOR
        message.SetInParent()
        if self._accepted[descriptor] and rng.random() < 0.4:
            message.CopyFrom(rng.choice(self._accepted[descriptor]))
            return
        chosen = {rng.choice(oneof.fields) for oneof in descriptor.oneofs if len(oneof.fields) > 1}
        for field in descriptor.fields:
            chance = (
                0.9
                if field.name in REQUIRED
                else 0.4
                if field.name in USUAL or field.message_type
                else 1.5 / (len(descriptor.fields) + 1)
            )
            if field in chosen or (not _is_alternative(field) and rng.random() < chance):
                self._set(message, field, depth)
        # Sometimes use a wide range, because a key and a range end that are chosen separately rarely span many keys.
        if _may_be_wide(descriptor) and rng.random() < 0.2:
            message.key, message.range_end = rng.choice(WIDE)
        # Clear these fields of a failure handler, or the member would reject nearly all handlers.
        if descriptor.name == "Task" and message.HasField("on_failure"):
            for name in ("id", "then", "waits_for"):
                message.on_failure.ClearField(name)

    def _set(self, message: Message, field: FieldDescriptor, depth: int) -> None:
        rng = self._rng
        held = getattr(message, field.name)
        if field.message_type is not None and depth > 4:
            return
        for _ in range(rng.choice([1, 1, 2, 3]) if field.is_repeated else 1):
            if field.message_type is not None:
                self._fill(held.add() if field.is_repeated else held, depth + 1)
                continue
            kind = _kind(field)
            known = [one for one in (*USUAL.get(field.name, ()), *self._seen[field.name][-3:]) if type(one) is kind]
            _store(message, field, rng.choice(known or PLAIN[kind]))

    def _exaggerate(self, request: Message) -> None:
        """Make one field extreme: its value, how often it is repeated, or how deeply it is nested."""
        rng = self._rng
        parts = [part for part in _parts(request) if part.DESCRIPTOR.fields]
        if not parts:
            return
        lists = [(part, field) for part in parts for field, _ in part.ListFields() if field.is_repeated]
        nestable = [part for part in parts if _cycle(part.DESCRIPTOR)]
        room = BYTES_MAX - request.ByteSize()
        choice = rng.random()
        if lists and choice < 0.3:
            part, field = rng.choice(lists)
            self._repeat(getattr(part, field.name), rng.choice(COUNTS), room)
        elif nestable and choice < 0.4:
            _nest(rng.choice(nestable), rng.choice(DEPTHS))
        else:
            part = rng.choice(parts)
            present = [field for field, _ in part.ListFields()]
            field = rng.choice(present if present and rng.random() < 0.5 else part.DESCRIPTOR.fields)
            if field.message_type is not None:
                self._set(part, field, 0)
            else:
                _store(part, field, self._extreme(part, field, room))

    def _extreme(self, message: Message, field: FieldDescriptor, room: int) -> object:
        rng = self._rng
        kind = _kind(field)
        if kind not in (str, bytes) or rng.random() < 0.4:
            return rng.choice(EXTREME[kind])
        # Build a long value that is still meaningful, such as a cron line that lists many minutes.
        value = (not field.is_repeated and getattr(message, field.name)) or PLAIN[kind][0]
        piece = value[:1] + ("," if kind is str else b",")
        return piece * (min(rng.choice(SIZES), room) // 2) + value

    def _repeat(self, items: list, count: int, room: int) -> None:
        rng = self._rng
        item = rng.choice(list(items))
        is_distinct = rng.random() < 0.4
        size = item.ByteSize() if isinstance(item, Message) else 8
        for number in range(min(count - len(items), room // (size + 8))):
            items.append(item)
            if is_distinct and isinstance(item, Message):
                _make_distinct(items[-1], number)


def weight(descriptor: Descriptor) -> float:
    """Return the relative frequency of the method with this request type. More fields mean more cases to try."""
    return 2 + sum([len(one.fields) for one in _reachable(descriptor)])


def _reachable(descriptor: Descriptor) -> list[Descriptor]:
    found = [descriptor]
    for one in found:
        found += dict.fromkeys([field.message_type for field in one.fields if field.message_type not in (None, *found)])
    return found


def _parts(message: Message, depth: int = 0) -> Iterator[Message]:
    """Yield the message and its nested messages, up to a limited depth and list length."""
    yield message
    for field, value in message.ListFields() if depth < 5 else ():
        if field.message_type is not None:
            for part in value[:20] if field.is_repeated else [value]:
                yield from _parts(part, depth + 1)


def _lists(descriptor: Descriptor, path: tuple[FieldDescriptor, ...] = ()) -> Iterator[tuple[FieldDescriptor, ...]]:
    """Yield the field path to each repeated message field that is not itself inside a list."""
    for field in descriptor.fields:
        if field.message_type is not None and field.is_repeated:
            yield (*path, field)
        elif field.message_type not in (None, descriptor):
            yield from _lists(field.message_type, (*path, field))


def _anew(request: Message) -> Message:
    """Return a copy of the request without task IDs, so that its tasks are not dropped as duplicates."""
    copy = type(request)()
    copy.CopyFrom(request)
    for part in _parts(copy):
        if part.DESCRIPTOR.name == "Task":
            part.id = ""
    return copy


def _may_be_wide(descriptor: Descriptor | None) -> bool:
    """Return whether the message has a key range that may be widened. Deletes are excluded, as they empty the store."""
    return descriptor is not None and "range_end" in descriptor.fields_by_name and "Delete" not in descriptor.name


def _is_alternative(field: FieldDescriptor) -> bool:
    return field.containing_oneof is not None and len(field.containing_oneof.fields) > 1


def _kind(field: FieldDescriptor) -> type:
    kinds = {field.TYPE_BOOL: bool, field.TYPE_DOUBLE: float, field.TYPE_STRING: str, field.TYPE_BYTES: bytes}
    return kinds.get(field.type, int)


def _store(message: Message, field: FieldDescriptor, value: object) -> None:
    with suppress(ValueError):  # the value is out of range for this field
        if field.is_repeated:
            getattr(message, field.name).append(value)
        else:
            setattr(message, field.name, value)


def _make_distinct(message: Message, number: int) -> None:
    """Append `number` to the message's first key or ID, because a request must not name a key or ID twice."""
    for part in _parts(message):
        for field, value in part.ListFields():
            if field.name in ("key", "id") and isinstance(value, (str, bytes)):
                setattr(part, field.name, value + (str(number) if isinstance(value, str) else b"%d" % number))
                return


@cache
def _cycle(descriptor: Descriptor) -> tuple[FieldDescriptor, ...]:
    """Return the field path from a message to a nested message of the same type, or () if there is none."""
    paths: list[tuple[FieldDescriptor, ...]] = [()]
    for path in paths:
        for field in (path[-1].message_type if path else descriptor).fields:
            if field.message_type == descriptor:
                return (*path, field)
            if field.message_type is not None and field not in path:
                paths.append((*path, field))
    return ()


def _nest(message: Message, levels: int) -> None:
    """Move the message's content `levels` levels down, into nested messages of its own type."""
    content = type(message)()
    content.CopyFrom(message)
    message.Clear()
    for field in _cycle(message.DESCRIPTOR) * levels:
        message = getattr(message, field.name).add() if field.is_repeated else getattr(message, field.name)
    message.CopyFrom(content)
