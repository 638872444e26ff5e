"""`kvctl ls` and `du`, which show the keys as folders without transferring their values."""

import heapq
import os
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from kvstore.client.errors import Unimplemented
from kvstore.client.types import FolderSize, prefix_end
from kvstore.kvctl.context import NoFields, SimpleOrJson
from kvstore.kvctl.copying import PAGE_KEYS_FIRST, PAGE_KEYS_MAX
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import base64_text, size, text_of
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.client import Client

Folder: TypeAlias = Annotated[str, typer.Argument(help="The prefix, such as config/. Default: all keys.")]
Separator: TypeAlias = Annotated[str, typer.Option(help="What separates the levels of a key.")]

_PAGE_GROWTH: Final = 4  # a page has this many keys for each name that the previous page has yielded


async def ls(context: SimpleOrJson, prefix: Folder = "", separator: Separator = "/") -> None:
    """List the keys and folders one level below a prefix.

    A folder stands for all keys that begin with it, and ends with the separator. A long list takes several reads, so a
    key that is created or deleted meanwhile may or may not be in it.

    Examples:

    kvctl ls

    kvctl ls config/
    """
    async for name, is_folder in _level(context.client, os.fsencode(prefix), _separator_bytes(separator)):
        context.show({"prefix" if is_folder else "key": base64_text(name)}, text_of(name))


async def _level(client: "Client", prefix: bytes, separator: bytes) -> AsyncIterator[tuple[bytes, bool]]:
    """Yield each name of the level, and whether it is a folder. A page that ends in a folder skips the rest of it."""
    start = prefix or b"\0"  # a key cannot be empty
    limit = PAGE_KEYS_FIRST
    while True:
        # No revision is named, because a member would count the rest of a past revision anew for each page.
        page = await client.get(start, prefix_end(prefix), limit=limit, keys_only=True)
        names: dict[bytes, bool] = {}
        for kv in page.kvs:
            part, slash, _ = kv.key.removeprefix(prefix).partition(separator)
            names[prefix + part + slash] = bool(slash)
        for entry in names.items():
            yield entry
        if not page.more:
            return

        limit = min(_PAGE_GROWTH * len(names), PAGE_KEYS_MAX)
        last_name, is_folder = names.popitem()
        start = prefix_end(last_name) if is_folder else last_name + b"\0"
        if start == b"\0":  # the folder's name consists of the highest byte, so no key follows it
            return


async def du(
    context: NoFields,
    prefix: Folder = "",
    depth: Annotated[int, typer.Option(min=1, max=256, help="Show the folders this many levels below PREFIX.")] = 1,
    limit: Annotated[int, typer.Option(min=1, help="Print this many of the largest.")] = 20,
    separator: Separator = "/",
) -> None:
    """Print the largest folders and keys below a prefix, each with its bytes and its number of keys.

    The bytes are those of the keys and their current values, as a quota counts them. History and tasks take space too.

    Examples:

    kvctl du

    kvctl du config/ --depth 2
    """
    sizes = context.client.sizes(os.fsencode(prefix), depth=depth, separator=_separator_bytes(separator))
    largest: list[FolderSize] = []
    total_keys = total_size = 0
    try:
        async for folder in sizes:
            total_keys += folder.keys
            total_size += folder.size
            largest.append(folder)
            if len(largest) > 2 * limit:  # a level may have millions of keys
                largest = _largest(largest, limit)
    except Unimplemented:
        raise Failure("this member cannot add up sizes; du needs kvstore 0.8 or newer, and etcd lacks it") from None

    largest = _largest(largest, limit)
    if context.is_for_people:
        rows = [(size(folder.size), folder.keys, text_of(folder.name)) for folder in largest]
        show_table(context, ("SIZE", "KEYS", "NAME"), [*rows, (size(total_size), total_keys, "(total)")])
        return
    for folder in largest:
        document = {"name": base64_text(folder.name), "keys": folder.keys, "size": folder.size}
        context.show(document, f"{folder.size}\t{folder.keys}\t{text_of(folder.name)}")


def _largest(folders: list[FolderSize], count: int) -> list[FolderSize]:
    return heapq.nlargest(count, folders, key=lambda folder: folder.size)


def _separator_bytes(separator: str) -> bytes:
    if not separator:
        raise usage("--separator must not be empty")
    return os.fsencode(separator)
