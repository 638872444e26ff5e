"""`kvctl ls`, which shows the keys as folders."""

import os
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from kvstore.client.types import prefix_end
from kvstore.kvctl.copying import PAGE_KEYS_FIRST, PAGE_KEYS_MAX
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import base64_text, text_of
from kvstore.kvctl.session import SimpleOrJson

if TYPE_CHECKING:
    from kvstore.client import Client

Folder: TypeAlias = Annotated[str, typer.Argument(help="The prefix, such as config/. Default: all keys.")]
Separator: TypeAlias = Annotated[str, typer.Option(help="What separates the levels of a key.")]

_PAGE_GROWTH: Final = 4  # a page has this many keys for each name that the previous page has yielded


async def ls(session: SimpleOrJson, prefix: Folder = "", separator: Separator = "/") -> None:
    """List the keys and folders one level below a prefix.

    A folder stands for all keys that begin with it, and ends with the separator. A long list takes several reads, so a
    key that is created or deleted meanwhile may or may not be in it.

    Examples:

    kvctl ls

    kvctl ls config/
    """
    if not separator:
        raise usage("ls: --separator must not be empty")
    async for name, is_folder in _level(session.client, os.fsencode(prefix), os.fsencode(separator)):
        session.show({"prefix" if is_folder else "key": base64_text(name)}, text_of(name))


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
