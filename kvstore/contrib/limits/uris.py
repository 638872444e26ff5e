"""Reads a storage's settings from a URI such as `kvstores://ann:secret@db1:2379,db2:2379?ca_file=ca.pem&timeout=2`."""

from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from kvstore.client.durations import duration_ms
from kvstore.common.client_urls import CREDENTIAL_FILES
from kvstore.contrib.endpoints import check_endpoints, check_tls
from kvstore.rpc import ChannelTls

TLS_FILES: Final = ("ca_file", "cert_file", "key_file")
TLS_OPTIONS: Final = (*TLS_FILES, "credentials")
OPTIONS: Final = ("key_prefix", "timeout", "user", "password", "token_file", *TLS_OPTIONS)


class Settings(NamedTuple):
    endpoints: str
    key_prefix: str
    client_options: dict[str, Any]


class _Uri(NamedTuple):
    scheme: str
    endpoints: str
    path: str
    options: dict[str, str]  # the user, the password, and those of the query


def read_settings(uri: str, overrides: dict[str, Any]) -> Settings:
    """Combine a URI with options that take precedence over its own. Raises `ValueError`."""
    parsed = _parse_uri(uri)
    options: dict[str, Any] = {**parsed.options, **overrides}
    if unknown := options.keys() - set(OPTIONS):
        raise ValueError(f"there is no option {min(unknown)}; the options are {', '.join(OPTIONS)}")
    if parsed.path:
        raise ValueError("the URI cannot have a path; use key_prefix to separate applications")

    key_prefix = options.pop("key_prefix", "limits/")
    if not key_prefix:
        raise ValueError("key_prefix cannot be empty, because a reset would delete all keys of the store")

    client_options = _client_options(parsed.scheme, options)
    check_endpoints(parsed.endpoints)
    return Settings(parsed.endpoints, key_prefix, client_options)


def _parse_uri(uri: str) -> _Uri:
    """Split `SCHEME://USER:PASSWORD@ENDPOINTS/PATH?QUERY`. Unlike an ordinary URL, it may have several hosts."""
    scheme, _, rest = uri.partition("://")
    location, _, query = rest.partition("?")
    if "@" in query:  # the password contains "?"; fail now, before another error leaks part of it
        raise ValueError("percent-encode the characters ? and @ in the URI's password and options")

    credentials, _, address = location.rpartition("@")
    user, _, password = credentials.partition(":")
    endpoints, _, path = address.partition("/")

    options = {"user": unquote(user), "password": unquote(password)}
    options.update(parse_qsl(query, keep_blank_values=True))
    return _Uri(scheme, endpoints, path, options)


def _client_options(scheme: str, options: dict[str, Any]) -> dict[str, Any]:
    """Convert the options to arguments of `Client`."""
    client_options = {name: value for name, value in options.items() if name not in TLS_OPTIONS}
    tls_files: dict[str, Any] = {name: Path(options[name]) for name in TLS_OPTIONS if name in options}
    if scheme.lower().endswith("s"):  # kvstores://
        if folder := tls_files.pop("credentials", None):
            tls_files = dict(zip(TLS_FILES, map(folder.joinpath, CREDENTIAL_FILES.values()), strict=True)) | tls_files
        client_options["tls"] = ChannelTls(**tls_files)
        check_tls(client_options["tls"])
    elif tls_files:
        raise ValueError(f"{min(tls_files)} needs the scheme {scheme}s")

    if "timeout" in options:
        client_options["timeout"] = duration_ms("timeout", options["timeout"]) / 1000
    return client_options
