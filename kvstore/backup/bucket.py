"""Snapshot files in S3 or another object store. All functions block.

Credentials come from the usual environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and
AWS_ENDPOINT.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from obstore.store import ClientConfig, ObjectStore

PART_BYTES: Final = 16 << 20  # S3 takes 10,000 parts, so a file may have 160 GiB


class BucketError(Exception):
    """The message names the URL and the cause."""


def upload(file: Path, url: str) -> None:
    """Upload a file into the folder at `url`. It becomes visible only when it is complete."""
    with _opened(url) as store:
        store.put(file.name, file, chunk_size=PART_BYTES, max_concurrency=2)


def download(url: str, file: Path) -> None:
    folder, _, name = url.rpartition("/")
    with _opened(folder, timedelta(hours=6)) as store, file.open("wb") as out:
        for part in store.get(name).stream(PART_BYTES):
            out.write(memoryview(part))


def prune(url: str, pattern: str, keep: int, newest: str) -> None:
    """Delete old files at `url` whose names match. The last `keep` up to `newest` are kept, as are later ones."""
    with _opened(url) as store:
        names = [one["path"] for one in store.list_with_delimiter()["objects"]]
        for old in sorted(name for name in names if fnmatchcase(name, pattern) and name <= newest)[:-keep]:
            store.delete(old)


@contextmanager
def _opened(url: str, timeout: timedelta = timedelta(minutes=5)) -> "Iterator[ObjectStore]":
    """Open the object store at `url`. `timeout` applies to each request."""
    try:
        from obstore.exceptions import BaseError
        from obstore.store import from_url
    except ModuleNotFoundError:
        raise BucketError(f"{url} needs the package obstore: install kvstore-raft[s3]") from None
    try:
        # Explicit client options replace those in the environment.
        options: ClientConfig = {"timeout": timeout, "allow_http": os.environ.get("AWS_ALLOW_HTTP") == "true"}
        yield from_url(url, client_options=options)
    except (BaseError, OSError, ValueError) as error:
        cause = str(error).partition("\n\nDebug source")[0]
        raise BucketError(f"{url}: {' '.join(cause.split())}") from error
