"""Parses the input of `kvctl txn`, which is the same as etcdctl's.

    value("job") = "open"       comparisons
    mod("job") > "0"

    put job "in work"           what to do if all are true
    get job

    get job                     what to do otherwise

A blank line or the end of the input ends each part. A comparison is TARGET("KEY") OPERATOR "VALUE". Targets are value,
version, create, mod and lease; operators are =, !=, < and >. An operation is put, get or del with its options, or
kvctl's own append, increment, ttl, expire or signal. Words may be quoted: "..." may have escapes, '...' may not.
"""

import argparse
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import count, islice, takewhile
from typing import IO, Any, Final, NoReturn

from kvstore.client import txn
from kvstore.common.sizes import REQUEST_BYTES_CEILING
from kvstore.kvctl.arguments import ORDERS, SORT_BY, json_value, key_and_range, too_large
from kvstore.kvctl.commands.ttl import new_ttl, parse_ttl
from kvstore.kvctl.failures import Failure, usage
from kvstore.pb import rpc_pb2

_PROMPTS: Final = ("compares:", "success requests (get, put, del):", "failure requests (get, put, del):")
LINES_MAX: Final = 100_000  # of a transaction, and the words of one line
_PENDING_LINES_MAX: Final = 100  # how far to look for stray input after the transaction
_QUOTED: Final = r'"(?:[^"\\]++|\\.)*+"'  # "text with \" escapes"; possessive, so it takes no memory
# Matches a comparison, such as `mod("job") > "0"`.
_COMPARE: Final = re.compile(rf"(?P<target>\w+)\((?P<key>{_QUOTED})\)\s*(?P<op>!=|=|<|>)\s*(?P<value>{_QUOTED})")
# Matches one word, such as "in work", 'in work' or job, followed by whitespace or the end of the line.
_WORD: Final = re.compile(rf"\s*(?:(?P<double>{_QUOTED})|'(?P<single>[^']*)'|(?P<plain>[^\s\"']\S*))(?=\s|$)")
# \x41, \u0041, \U00000041, the octal \101, or a single character as in \n.
_ESCAPE: Final = re.compile(r"\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|([0-7]{3})|(.))")
_BYTES_BY_ESCAPE: Final = {
    "a": b"\a",
    "b": b"\b",
    "f": b"\f",
    "n": b"\n",
    "r": b"\r",
    "t": b"\t",
    "v": b"\v",
    "\\": b"\\",
    '"': b'"',
    "'": b"'",
}
_METHODS_BY_OPERATOR: Final = {"=": "equals", "!=": "not_equals", "<": "less", ">": "greater"}
_NUMERIC_TARGETS: Final[dict[str, Callable[[bytes], object]]] = {
    "ver": txn.version,
    "version": txn.version,
    "c": txn.create_revision,
    "create": txn.create_revision,
    "m": txn.mod_revision,
    "mod": txn.mod_revision,
    "lease": txn.lease,
}


def parse(lines: Iterable[str]) -> tuple[list[rpc_pb2.Compare], list[txn.AnyRequest], list[txn.AnyRequest]]:
    """Return the comparisons, success operations and failure operations for Client.txn."""
    source = iter(lines)
    compares = [compare(line) for line in _next_part(source)]
    then = [operation(line) for line in _next_part(source)]
    otherwise = [operation(line) for line in _next_part(source)]
    for line in source:
        if rest := line.strip():
            raise Failure(
                f"the transaction ends at its third blank line, but more follows: {rest:.200}; nothing was sent"
            )
    return compares, then, otherwise


def bounded_lines(file: IO[str]) -> Iterator[str]:
    """Yield the lines of a transaction, and raise Failure as soon as it is larger than a request can be."""
    left = REQUEST_BYTES_CEILING
    for number in count(1):
        if not (line := file.readline(left + 1)):
            return
        left -= len(line)
        if left < 0:
            raise too_large("the transaction")
        if number > LINES_MAX:
            raise Failure(f"the transaction has more than {LINES_MAX:,} lines")
        yield line


def stdin_lines(*, prompt: bool) -> Iterator[str]:
    """Yield the lines of stdin. With `prompt`, print the name of each part before reading it."""
    sys.stdin.reconfigure(errors="surrogateescape")  # type: ignore[union-attr]
    lines = bounded_lines(sys.stdin)
    for name in _PROMPTS:
        if prompt:
            print(name, flush=True)
        for line in lines:
            yield line
            if not line.strip():
                break
        else:  # the input has ended
            return
    yield from _pending_lines(lines)  # so that `parse` can refuse input after the third part


def _pending_lines(lines: Iterator[str]) -> list[str]:
    """Return the lines that are already waiting on stdin.

    The read must not block, because the calling program may keep the pipe open until it has received the result.
    """
    rest: list[str] = []
    # A replaced stdin may have no descriptor, and some platforms lack `os.set_blocking` (AttributeError).
    with suppress(OSError, AttributeError):
        if not sys.stdin.isatty():
            with _non_blocking_stdin():
                rest.extend(islice(lines, _PENDING_LINES_MAX))
    return rest


@contextmanager
def _non_blocking_stdin() -> Iterator[None]:
    descriptor = sys.stdin.fileno()
    was_blocking = os.get_blocking(descriptor)
    try:
        os.set_blocking(descriptor, False)
        yield
    finally:
        os.set_blocking(descriptor, was_blocking)


def _next_part(lines: Iterator[str]) -> Iterator[str]:
    """Yield the lines up to the next blank line, which is consumed, or to the end of the input."""
    return takewhile(bool, map(str.strip, lines))


def compare(line: str) -> rpc_pb2.Compare:
    """Parse a line such as `mod("job") > "0"`."""
    match = _COMPARE.fullmatch(line)
    if match is None:
        raise Failure(f'malformed comparison: {line:.200}; write for example value("key") = "text" or mod("key") > "0"')
    target = match["target"]
    key = unquote(match["key"])
    value = unquote(match["value"])
    method = _METHODS_BY_OPERATOR[match["op"]]
    if target in ("val", "value"):
        return _build_compare(txn.value(key), method, value)
    if target not in _NUMERIC_TARGETS:
        raise Failure(
            f"malformed comparison: {line:.200}; {target:.200} is not one of value, version, create, mod and lease"
        )
    try:
        number = int(value, 16 if target == "lease" else 10)
    except ValueError:
        raise Failure(f"malformed comparison: {line:.200}; {target} must be compared with a quoted number") from None
    return _build_compare(_NUMERIC_TARGETS[target](key), method, number)


def _build_compare(target: object, method: str, operand: bytes | int) -> rpc_pb2.Compare:
    """Call a comparison method by its name, as in `txn.version(key).greater(0)`."""
    result = getattr(target, method)(operand)
    assert isinstance(result, rpc_pb2.Compare)
    return result


def operation(line: str) -> txn.AnyRequest:
    """Parse a line such as `put job "in work"`."""
    subcommand, *arguments = words(line)
    parsers: dict[str, Callable[[list[str]], txn.AnyRequest]] = {
        "put": _parse_put,
        "get": partial(_parse_get, line=line),  # one of its errors quotes the line
        "del": _parse_delete,
        "increment": _parse_increment,
        "ttl": _parse_ttl_query,
        "expire": _parse_expire,
        "signal": _parse_signal,
        "append": _parse_append,
    }
    if subcommand not in parsers:
        raise Failure(
            f"invalid txn request: {line:.200}; it must begin with put, get or del, "
            "or with increment, ttl, expire, signal or append"
        )
    return parsers[subcommand](arguments)


_SWITCH: Final = {"action": "store_true"}
_KEYS: Final = {"key": {}, "range_end": {"nargs": "?"}, "--prefix": _SWITCH, "--from-key": _SWITCH}
# The arguments of each operation, as `add_argument` takes them.
_ARGUMENTS: Final[dict[str, dict[str, dict[str, Any]]]] = {
    "put": {
        "key": {},
        "value": {"nargs": "?", "default": ""},
        "--lease": {"default": "0"},
        "--ttl": {},
        **dict.fromkeys(("--prev-kv", "--ignore-value", "--ignore-lease", "--keep-ttl"), _SWITCH),
    },
    "get": {
        **_KEYS,
        "--keys-only": _SWITCH,
        "--count-only": _SWITCH,
        "--rev": {"type": int, "default": 0},
        "--limit": {"type": int, "default": 0},
        "--sort-by": {"default": ""},
        "--order": {"default": ""},
        "--consistency": {"choices": ("l", "s"), "default": "l"},  # linearizable or serializable
    },
    "del": {**_KEYS, "--prev-kv": _SWITCH},
    "increment": {
        "key": {},
        "--ttl": {},
        "--by": {"type": int, "default": 1},
        "--minimum": {"type": int},
        "--maximum": {"type": int},
    },
    "ttl": {"key": {}},
    "expire": {"key": {}, "--persist": _SWITCH, "ttl": {"nargs": "?"}},
    "append": {"stream": {}, "events": {"nargs": "*"}, "--expected": {"type": int}},
    "task signal": {"id": {}, "name": {}, "value": {"nargs": "?", "default": "null"}},
}


class _Parser(argparse.ArgumentParser):
    """A parser that raises Failure instead of exiting the process."""

    def error(self, message: str) -> NoReturn:
        raise Failure(f"invalid txn request: {self.prog}: {message:.200}; see `kvctl {self.prog} --help`")


@cache  # building a parser takes many times as long as parsing a line
def _parser(subcommand: str) -> _Parser:
    parser = _Parser(subcommand, add_help=False)
    for name, details in _ARGUMENTS[subcommand].items():
        parser.add_argument(name, **details)
    return parser


def _parse_put(arguments: list[str]) -> txn.AnyRequest:
    options = _parser("put").parse_args(arguments)
    return txn.put(
        os.fsencode(options.key),
        os.fsencode(options.value),
        ttl=parse_ttl(options.ttl, "put: --ttl"),
        keep_ttl=options.keep_ttl,
        lease=int(options.lease, 16),
        prev_kv=options.prev_kv,
        ignore_value=options.ignore_value,
        ignore_lease=options.ignore_lease,
    )


def _parse_get(arguments: list[str], line: str) -> txn.AnyRequest:
    options = _parser("get").parse_args(arguments)

    first, end = _key_range("get", options)
    if options.sort_by.lower() not in SORT_BY or options.order.lower() not in ORDERS:
        raise usage(f"invalid txn request: {line:.200}; see --sort-by and --order in `kvctl get --help`")
    return txn.get(
        first,
        end,
        revision=options.rev,
        limit=options.limit,
        sort_by=SORT_BY[options.sort_by.lower()],
        order=ORDERS[options.order.lower()],
        keys_only=options.keys_only,
        count_only=options.count_only,
        serializable=options.consistency == "s",
    )


def _parse_delete(arguments: list[str]) -> txn.AnyRequest:
    options = _parser("del").parse_args(arguments)

    first, end = _key_range("del", options)
    return txn.delete(first, end, prev_kv=options.prev_kv)


def _key_range(subcommand: str, options: argparse.Namespace) -> tuple[bytes, bytes | None]:
    return key_and_range(
        subcommand,
        options.key,
        options.range_end,
        range_end_option=None,
        prefix=options.prefix,
        from_key=options.from_key,
    )


def _parse_increment(arguments: list[str]) -> txn.AnyRequest:
    options = _parser("increment").parse_args(arguments)

    key = os.fsencode(options.key)
    ttl = parse_ttl(options.ttl, "increment: --ttl")
    return txn.increment(key, options.by, minimum=options.minimum, maximum=options.maximum, ttl=ttl)


def _parse_ttl_query(arguments: list[str]) -> txn.AnyRequest:
    options = _parser("ttl").parse_args(arguments)
    return txn.ttl(os.fsencode(options.key))


def _parse_expire(arguments: list[str]) -> txn.AnyRequest:
    options = _parser("expire").parse_args(arguments)
    return txn.expire(os.fsencode(options.key), new_ttl(options.ttl, options.persist))


def _parse_append(arguments: list[str]) -> txn.AnyRequest:
    options = _parser("append").parse_intermixed_args(arguments)
    return txn.append(os.fsencode(options.stream), *map(os.fsencode, options.events), expected=options.expected)


def _parse_signal(arguments: list[str]) -> txn.AnyRequest:
    options = _parser("task signal").parse_args(arguments)

    signal = txn.signal(options.id, options.name, json_value("signal", options.value))
    signal.is_exact = False  # refuse an id that several queues have
    return signal


def words(line: str) -> list[str]:
    """Split the line at whitespace outside quotes."""
    tokens = []
    position = 0
    while position < len(line):
        match = _WORD.match(line, position)
        if match is None:
            raise Failure(f"invalid txn request: {line:.200}; a quote is not closed, or a space is missing after one")
        if match["double"] is not None:
            tokens.append(unquote(match["double"]).decode(errors="surrogateescape"))
        elif match["single"] is not None:
            tokens.append(match["single"])
        else:
            tokens.append(match["plain"])
        position = match.end()
        if len(tokens) > LINES_MAX:
            raise Failure(f"invalid txn request: {line:.200}; it has more than {LINES_MAX:,} words")
    return tokens


def unquote(text: str) -> bytes:
    """Decode a double-quoted string with Go's escape sequences."""
    result = bytearray()
    position = 1  # after the opening quote
    for match in _ESCAPE.finditer(text, 1, len(text) - 1):
        result += os.fsencode(text[position : match.start()])
        result += _unescape(match)
        position = match.end()
    return bytes(result) + os.fsencode(text[position:-1])


def _unescape(escape: re.Match[str]) -> bytes:
    hex_byte, short_code, long_code, octal_byte, letter = escape.groups()
    if hex_byte:
        return bytes.fromhex(hex_byte)
    if octal_byte:
        return bytes([int(octal_byte, 8) & 0xFF])
    if letter in _BYTES_BY_ESCAPE:
        return _BYTES_BY_ESCAPE[letter]
    if letter:
        raise Failure(f"{escape.string}: \\{letter} is not an escape sequence; write \\\\ for a backslash")

    try:
        return chr(int(short_code or long_code, 16)).encode()
    except ValueError, OverflowError:
        raise Failure(f"{escape.string}: {escape[0]} is not a character") from None
