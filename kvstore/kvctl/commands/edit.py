"""`kvctl edit`: change a value in the user's editor."""

import asyncio
import os
import re
import shlex
import shutil
import tempfile
from pathlib import Path
from typing import Annotated, Final

import typer

from kvstore.common.paths import exists
from kvstore.kvctl.commands.keys import put_if
from kvstore.kvctl.context import NoTable
from kvstore.kvctl.copying import read_deadlines
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import say
from kvstore.kvctl.printers import write_result

_NAME_CHARACTERS: Final = 100  # the file is named after the key's end, whose suffix tells the editor the syntax
_FINAL_LINE_BREAK: Final = re.compile(rb"\r?\n\Z")


async def edit(context: NoTable, key: Annotated[str, typer.Argument(help="The key. It need not exist.")]) -> None:
    """Edit a value in $EDITOR, and save it unless the key has changed meanwhile.

    The key keeps its lease and its TTL. If the value has no final line break, the one that editors add is dropped. If
    your text cannot be saved, it stays in a file, whose name is printed. The default editor is vi.

    Example:

    kvctl edit config/proxy.yaml
    """
    from kvstore.client import txn

    raw_key = os.fsencode(key)
    result = await context.client.get(raw_key)
    original = result.value or b""

    folder = Path(tempfile.mkdtemp(prefix="kvctl-"))  # only this user can enter it
    file = folder / ("key-" + re.sub(r"[^A-Za-z0-9.]", "-", key[-_NAME_CHARACTERS:]))
    file.write_bytes(original)
    try:
        await _run_editor(file)
        edited = file.read_bytes()
        if not original.endswith(b"\n"):
            edited = _FINAL_LINE_BREAK.sub(b"", edited)
        if edited == original:
            say("The value is unchanged, so nothing was written.")
        else:
            deadlines = await read_deadlines(context.client, [raw_key])  # etcd has no TTLs, and refuses `keep_ttl`
            request = txn.put(raw_key, edited, ignore_lease=bool(result.kvs), keep_ttl=bool(deadlines.get(raw_key)))
            is_unchanged = txn.mod_revision(raw_key).equals(result.kvs[0].mod_revision if result.kvs else 0)
            write_result(await put_if(context.client, [is_unchanged], request), context.write_out)
    except BaseException:
        if exists(file) and file.read_bytes() != original:
            say(f"Your text is in {file}")
        else:
            shutil.rmtree(folder)
        raise
    shutil.rmtree(folder)


async def _run_editor(file: Path) -> None:
    command = shlex.split(os.environ.get("EDITOR", "")) or ["vi"]
    try:
        process = await asyncio.create_subprocess_exec(*command, file)
    except OSError as error:
        raise Failure(f"{command[0]}: {error.strerror}; set EDITOR to your editor") from None
    if code := await process.wait():
        raise Failure(f"{command[0]} exited with {code}; nothing was written")
