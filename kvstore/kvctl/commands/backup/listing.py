"""`kvctl backup list`: list the backup files in a directory or in an object store."""

from typing import Annotated

import typer

from kvstore.common.paths import is_dir
from kvstore.kvctl.commands.backup.output import TITLES, backup_json, backup_row
from kvstore.kvctl.context import NoFields
from kvstore.kvctl.failures import Failure, reported
from kvstore.kvctl.formats import say
from kvstore.kvctl.tables import show_table
from kvstore.operations.backup.complete.archive import Listed, list_backups
from kvstore.operations.backup.complete.bucket import Bucket


async def backup_list(
    context: NoFields,
    folder: Annotated[str, typer.Argument(metavar="FOLDER", help="A directory, or an s3:// URL.")] = ".",
) -> None:
    """List the backups in a folder, oldest first. This reads only their headers, and needs no key.

    Example:

    kvctl backup list -w table
    """
    with reported(folder):
        backups = _find_backups(folder)

    if context.is_for_people:
        show_table(context, TITLES, map(backup_row, backups))
    else:
        lines = ["\t".join(backup_row(backup)).rstrip() for backup in backups]
        context.show([backup_json(backup) for backup in backups], *lines)


def _find_backups(folder: str) -> list[Listed]:
    """Return the backups, named by their full paths or URLs. If there are none, say so."""
    bucket = Bucket(folder)  # its `folder` is None for an object store
    if bucket.folder is not None and not is_dir(bucket.folder):
        raise Failure(f"{folder} is not a directory")

    backups = [backup._replace(name=bucket.url(backup.name)) for backup in list_backups(bucket)]
    if not backups:
        notice = f"{folder} has no backup files"
        if "log" in bucket.subfolders(""):
            notice += "; `kvstore restore --from` reads its shipped log"
        say(notice)
    return backups
