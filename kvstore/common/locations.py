"""Parses the location of backups: a path, a file:// URL, or the URL of an object store."""

from pathlib import Path
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

_BUCKET_SCHEMES: Final = ("s3", "s3a", "gs")  # the host is the name of a bucket
_AZURE_SCHEMES: Final = ("az", "adl", "azure", "abfs", "abfss")  # the host may be CONTAINER@ACCOUNT
_SCHEMES: Final = (*_BUCKET_SCHEMES, *_AZURE_SCHEMES, "http", "https")


def parse_location(location: str | Path) -> Path | str:
    """Return the path of a folder, or the URL of an object store without a final slash.

    Raises ValueError if a URL is ambiguous, or has a part that would be ignored.
    """
    if isinstance(location, Path) or "://" not in location:
        return Path(location)
    url = urlsplit(location)
    if url.scheme not in (*_SCHEMES, "file"):
        raise ValueError("must be a URL such as s3://BUCKET/FOLDER or file:///FOLDER")
    if "?" in location or "#" in location:
        raise ValueError("must not contain ? or #; give options in variables such as AWS_REGION and AWS_ENDPOINT")
    if url.scheme == "file":
        if url.netloc not in ("", "localhost") or not url.path:
            raise ValueError("must have three slashes and an absolute path, as in file:///mnt/backups")
        return Path(unquote(url.path))

    _check_object_store(url)
    return location.rstrip("/")


def _check_object_store(url: SplitResult) -> None:
    if not url.hostname:
        raise ValueError("must name a bucket, as in s3://BUCKET/FOLDER")

    has_user = url.username is not None and url.scheme not in _AZURE_SCHEMES
    if has_user or url.password is not None:
        raise ValueError("must not contain credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
    if url.scheme in _BUCKET_SCHEMES and ":" in url.netloc:
        raise ValueError("must begin with the bucket, as in s3://BUCKET/FOLDER; give the server in AWS_ENDPOINT")

    _root, *folders = unquote(url.path).rstrip("/").split("/")
    if any(folder in ("", ".", "..") for folder in folders):
        raise ValueError("must not contain //, /./ or /../ in its path")
