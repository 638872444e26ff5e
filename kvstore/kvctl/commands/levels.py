"""`kvctl ls` and `du`, which show the keys as folders without transferring their values."""

import os
from bisect import insort
from typing import Annotated, Final, TypeAlias

import typer

from kvstore.client.errors import Unimplemented
from kvstore.client.types import FolderSize, prefix_end
from kvstore.kvctl.context import NoFields, SimpleOrJson
from kvstore.kvctl.copying import PAGE_KEYS_FIRST, PAGE_KEYS_MAX
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import base64_text, size, text_of
from kvstore.kvctl.tables import show_table

Folder: TypeAlias = Annotated[str, typer.Argument(help="The prefix, such as config/. Default: all keys.")]

_PAGE_GROWTH: Final = 4  # a page has this many keys for each name that the previous page has shown


async def ls(context: SimpleOrJson, prefix: Folder = "") -> None:
    """List the keys and folders one level below a prefix.

    A folder ends with a slash, and stands for all keys that begin with it. A long list takes several reads, so a key
    that is created or deleted meanwhile may or may not be in it.

    Example:

    kvctl ls config/
    """
    raw_prefix = os.fsencode(prefix)
    start = raw_prefix or b"\0"  # a key cannot be empty
    limit = PAGE_KEYS_FIRST
    while True:
        # No revision is named, because a member would count the rest of a past revision anew for each page.
        page = await context.client.get(start, prefix_end(raw_prefix), limit=limit, keys_only=True)
        names: dict[bytes, bool] = {}  # whether each is a folder
        for kv in page.kvs:
            part, slash, _ = kv.key.removeprefix(raw_prefix).partition(b"/")
            names[raw_prefix + part + slash] = bool(slash)
        for name, is_folder in names.items():
            context.show({"prefix" if is_folder else "key": base64_text(name)}, text_of(name))
        if not page.more:
            return

        limit = min(_PAGE_GROWTH * len(names), PAGE_KEYS_MAX)
        last_name, is_folder = names.popitem()
        start = prefix_end(last_name) if is_folder else last_name + b"\0"  # skips the rest of a folder


async def du(
    context: NoFields,
    prefix: Folder = "",
    depth: Annotated[int, typer.Option(min=1, max=256, help="Show the folders this many levels below PREFIX.")] = 1,
    limit: Annotated[int, typer.Option(min=1, help="Print this many of the largest.")] = 20,
) -> None:
    """Print the largest folders and keys below a prefix, each with its bytes and its number of keys.

    The bytes are those of the keys and their current values, as a quota counts them. History and tasks take space too.

    Example:

    kvctl du config/ --depth 2
    """
    largest: list[FolderSize] = []
    total_keys = total_size = 0
    try:
        async for folder in context.client.sizes(os.fsencode(prefix), depth=depth):
            total_keys += folder.keys
            total_size += folder.size
            insort(largest, folder, key=lambda folder: -folder.size)
            del largest[limit:]
    except Unimplemented:
        raise Failure("this member cannot add up sizes; du needs kvstore 0.8 or newer, and etcd lacks it") from None

    if context.is_for_people:
        rows = [(size(folder.size), folder.keys, text_of(folder.name)) for folder in largest]
        show_table(context, ("SIZE", "KEYS", "NAME"), [*rows, (size(total_size), total_keys, "(total)")])
        return
    for folder in largest:
        document = {"name": base64_text(folder.name), "keys": folder.keys, "size": folder.size}
        context.show(document, f"{folder.size}\t{folder.keys}\t{text_of(folder.name)}")
