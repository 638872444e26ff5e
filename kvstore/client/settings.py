"""Combines a client's arguments with its URL and the environment. An argument takes precedence."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from kvstore.client.calls.credentials import Credentials, TokenFile
from kvstore.common.client_urls import TOKEN_FILE_VARIABLE, ClientUrl, default_endpoints, parse_endpoints
from kvstore.rpc import ChannelTls


@dataclass
class ConnectionSettings:
    """Where a client connects, and as whom. At most one of `user` and `token_file` is set."""

    endpoints: list[str]
    tls: ChannelTls | None
    user: str = ""
    password: str = field(default="", repr=False)
    token_file: str | Path = ""

    def credentials(self) -> Credentials | None:
        if self.token_file:
            return TokenFile(Path(self.token_file))
        if self.user:
            return Credentials(self.user, self.password)
        return None


def resolve_settings(
    endpoints: str | Sequence[str] | None,
    tls: ChannelTls | None,
    user: str,
    password: str,
    token_file: str | Path | None,
) -> ConnectionSettings:
    """Return the settings for these arguments of `Client`. Raises ValueError."""
    if endpoints is None:
        endpoints = default_endpoints()
    url = parse_endpoints(endpoints, has_tls=tls is not None)
    if tls is None:
        tls = _tls_of(url)

    if user:
        if token_file:
            raise ValueError("give either user or token_file")
    elif token_file is None:  # "" means no file, not even the default one
        token_file = _default_token_file(url)
    if token_file:
        return ConnectionSettings(url.endpoints, tls, token_file=token_file)

    if not password and user in ("", url.user):  # the URL's password belongs only to the URL's user
        password = url.password
    return ConnectionSettings(url.endpoints, tls, user or url.user, password)


def _tls_of(url: ClientUrl) -> ChannelTls | None:
    if not url.files:
        return None
    return ChannelTls(ca_file=url.files.get("cacert"), cert_file=url.files.get("cert"), key_file=url.files.get("key"))


def _default_token_file(url: ClientUrl) -> str | Path:
    if url.token_file:
        return url.token_file
    if url.user:
        return ""
    return os.environ.get(TOKEN_FILE_VARIABLE, "")
