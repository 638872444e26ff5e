"""Reads the endpoints of a client, which may be one URL that also has its credentials and its TLS files.

    kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT          kvstores:// and https:// use TLS
    kvstores://HOST?cacert=PATH&cert=PATH&key=PATH       the port is 2379 unless it is given

No error repeats a password.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl, unquote

URL_VARIABLE: Final = "KVSTORE_URL"
DEFAULT_ENDPOINT: Final = "127.0.0.1:2379"

_SCHEMES: Final = {"kvstore": "http", "kvstores": "https"}
_FILES: Final = ("cacert", "cert", "key")
# A password often has characters that should have been percent-encoded, so it extends to the last "@".
_URL: Final = re.compile(
    r"(?:(?P<scheme>\w+)://)?(?:(?P<login>.*)@)?(?P<hosts>[^?@]*)(?:\?(?P<query>[^@]*))?", re.DOTALL
)


@dataclass
class ClientUrl:
    endpoints: list[str] = field(default_factory=list)
    user: str = ""
    password: str = field(default="", repr=False)
    files: dict[str, Path] = field(default_factory=dict)  # by the names in `_FILES`


def default_endpoints() -> str:
    return os.environ.get(URL_VARIABLE) or DEFAULT_ENDPOINT


def parse_endpoints(endpoints: str | Sequence[str]) -> ClientUrl:
    """Split a URL, a comma-separated list or a sequence of endpoints. Raises ValueError."""
    found = ClientUrl()
    for text in re.split(r",\s*(?=\w+://)", endpoints) if isinstance(endpoints, str) else endpoints:
        parts = _URL.fullmatch(text.strip()) if isinstance(text, str) else None
        if (
            parts is None
            or text.lstrip().startswith("unix")
            or not (parts["login"] or parts["query"] or parts["scheme"] in _SCHEMES)
        ):
            found.endpoints += (
                [one.strip() for one in text.split(",") if one.strip()] if isinstance(endpoints, str) else [text]
            )
        else:
            _add_url(found, parts["scheme"], parts["login"], parts["hosts"], parts["query"] or "")
    return found


def _add_url(found: ClientUrl, scheme: str | None, login: str | None, hosts: str, query: str) -> None:
    if login:
        user, _, password = map(unquote, login.partition(":"))
        if not user or (found.user and (found.user, found.password) != (user, password)):
            raise ValueError("the endpoints must name one user, as in kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT")
        found.user, found.password = user, password
    for name, path in parse_qsl(query, keep_blank_values=True):
        if name not in _FILES or not path or scheme not in ("kvstores", "https"):
            raise ValueError(f"only a kvstores:// URL takes parameters, and these are {', '.join(_FILES)}")
        found.files[name] = Path(path)
    if ("cert" in found.files) != ("key" in found.files):
        raise ValueError("the parameters cert and key of a URL must be given together")
    for host in filter(None, map(str.strip, hosts.removesuffix("/").split(","))):
        port = ":2379" if scheme in _SCHEMES and not re.search(r":\d+$", host) else ""
        found.endpoints.append(f"{_SCHEMES.get(scheme, scheme)}://{host}{port}" if scheme else host)
