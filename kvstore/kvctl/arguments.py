"""Arguments and options that several subcommands share: key ranges, sort orders, lease IDs and values."""

import json
import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from kvstore.client.types import key_range
from kvstore.common.sizes import REQUEST_BYTES_CEILING
from kvstore.kvctl.failures import Failure, usage

if TYPE_CHECKING:
    from kvstore.client.txn import Order, SortBy


FirstKey: TypeAlias = Annotated[str, typer.Argument(help="The key, or the first key of a range.")]
RangeEnd: TypeAlias = Annotated[
    str | None, typer.Argument(help="Select the keys from KEY up to, but not including, this key.")
]
RangeEndOption: TypeAlias = Annotated[str | None, typer.Option("--range-end", help="The same as the second argument.")]
Prefix: TypeAlias = Annotated[bool, typer.Option("--prefix", help="Select all keys that begin with KEY.")]
FromKey: TypeAlias = Annotated[bool, typer.Option("--from-key", help="Select all keys greater than or equal to KEY.")]
Yes: TypeAlias = Annotated[bool, typer.Option("--yes", "-y", help="Do not prompt for confirmation.")]
Headers: TypeAlias = Annotated[list[str] | None, typer.Option(metavar="NAME=TEXT", help="A header. Repeatable.")]
IdempotencyKey: TypeAlias = Annotated[
    str | None,
    typer.Option(
        help="Identifies this write: a repeat within five minutes changes nothing and prints the same result."
    ),
]
# These two tables map the values of --sort-by and --order to the client's arguments. "" is an omitted option.
SORT_BY: Final[dict[str, SortBy]] = {
    "": "key",
    "key": "key",
    "version": "version",
    "create": "create",
    "modify": "mod",
    "value": "value",
}
ORDERS: Final[dict[str, Order]] = {"": "none", "ascend": "ascend", "descend": "descend"}
_LEASE_IDS: Final = range(-(2**63), 2**63)


def key_and_range(
    subcommand: str, key: str, range_end: str | None, range_end_option: str | None, prefix: bool, from_key: bool
) -> tuple[bytes, bytes | None]:
    """Return the (key, range_end) pair to pass to the client. `range_end` is None for a single key."""
    if range_end is not None and range_end_option is not None:
        raise usage(f"{subcommand}: give the end of the range either as an argument or with --range-end")
    if range_end is None:
        range_end = range_end_option
    raw_end = None if range_end is None else os.fsencode(range_end)

    try:
        first, end = key_range(os.fsencode(key), raw_end, prefix, from_key)
    except ValueError:
        raise usage(f"{subcommand}: choose only one of a range end, --prefix and --from-key") from None
    return first, end or None


def value_bytes(value: str | None) -> bytes:
    """Return the argument as bytes. If it is omitted or "-", read the value from stdin."""
    if value not in (None, "-"):
        return os.fsencode(value)
    data = sys.stdin.buffer.read(REQUEST_BYTES_CEILING + 1)
    if len(data) > REQUEST_BYTES_CEILING:
        raise too_large("the value on stdin")
    return data


def too_large(what: str) -> Failure:
    return Failure(f"{what} is larger than {REQUEST_BYTES_CEILING >> 20} MiB, which no member accepts")


def json_value(subcommand: str, text: str) -> object:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise usage(f"{subcommand}: {text!r:.200} is not JSON: {error}") from None


def parse_headers(subcommand: str, headers: list[str] | None) -> dict[str, str]:
    parsed = {}
    for header in headers or ():
        name, equals, text = header.partition("=")
        if not equals:
            raise usage(f"{subcommand}: --header must be NAME=TEXT")
        parsed[name] = text
    return parsed


def lease_id(text: str) -> int:
    with suppress(ValueError):
        number = int(text, 16)
        if number in _LEASE_IDS:
            return number
    raise usage(f"{text!r} is not a hexadecimal lease ID; `kvctl lease list` prints the IDs")


def require_terminal(subcommand: str, *, yes: bool) -> None:
    if not yes and not sys.stdin.isatty():
        raise usage(f"{subcommand} prompts for confirmation; add --yes when stdin is not a terminal")
