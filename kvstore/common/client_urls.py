"""Reads the endpoints of a client, which may be one URL that also has its credentials and its TLS files.

    kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT          kvstores:// and https:// use TLS
    kvstores://HOST?cacert=PATH&cert=PATH&key=PATH       the port is 2379 unless it is given
    kvstores://HOST?token-file=PATH                      a token of an OpenID Connect issuer, instead of a user

No error repeats a password.
"""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from urllib.parse import unquote

URL_VARIABLE: Final = "KVSTORE_URL"
TOKEN_FILE_VARIABLE: Final = "KVSTORE_TOKEN_FILE"
DEFAULT_ENDPOINT: Final = "127.0.0.1:2379"

_SCHEMES: Final = {"kvstore": "http", "kvstores": "https"}
_FILES: Final = ("cacert", "cert", "key")
_FORM: Final = "kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT"
_PARAMETERS: Final = re.compile(r"\?(?=(?:cacert|cert|key|token-file)=)|\?(?=[^@]*$)")
# A password often has characters that should have been percent-encoded, so it extends to the last "@".
_URL: Final = re.compile(r"(?:(?P<scheme>[\w+.-]+):/+)?(?:(?P<login>.*)@)?(?P<hosts>[^@]*)", re.DOTALL)
_HOST: Final = re.compile(r"(?:[\w.-]+|\[[\w:.%]+\])(?P<port>:\d{1,5})?")


@dataclass
class ClientUrl:
    endpoints: list[str] = field(default_factory=list)
    user: str = ""
    password: str = field(default="", repr=False)
    token_file: Path | None = None
    files: dict[str, Path] = field(default_factory=dict)  # by the names in `_FILES`
    is_plain: bool = False  # the scheme is kvstore://, which rules out TLS


def default_endpoints() -> str:
    return os.environ.get(URL_VARIABLE) or DEFAULT_ENDPOINT


def parse_endpoints(endpoints: str | Sequence[str], *, has_tls: bool = False) -> ClientUrl:
    """Split a URL, a comma-separated list or a sequence of endpoints. Raises ValueError.

    has_tls: the caller has been given TLS options, which a URL must not silently override.
    """
    found = ClientUrl()
    for text in re.split(r",\s*(?=\w+://|unixs?:/)", endpoints) if isinstance(endpoints, str) else endpoints:
        if isinstance(text, str) and re.match(r"(?i)\s*kvstores?(?::/|\+)|\s*(?!unix)\w[\w+.-]*:/.*[@?]", text):
            _add_url(found, text.strip())
            continue
        for one in filter(None, map(str.strip, text.split(","))) if isinstance(endpoints, str) else [text]:
            if isinstance(one, str) and "@" in one and not one.startswith("unix"):
                _add_url(found, one)
            else:
                found.endpoints.append(one)
    if found.is_plain and has_tls:
        raise ValueError("a kvstore:// URL does not use TLS, but TLS options are given; use kvstores://")
    return found


def _add_url(found: ClientUrl, text: str) -> None:
    text, *query = _PARAMETERS.split(text, maxsplit=1)
    parts = _URL.fullmatch(text)
    if parts is None or (scheme := parts["scheme"]) not in (None, "http", "https", *_SCHEMES):
        raise ValueError(f"a URL must have the form {_FORM}, or begin with kvstores:// for TLS")
    if parts["login"]:
        user, _, password = map(unquote, parts["login"].partition(":"))
        if not user or (found.user and (found.user, found.password) != (user, password)):
            raise ValueError(f"the endpoints must name one user, as in {_FORM}")
        found.user = user
        found.password = password
    for name, _, path in [one.partition("=") for one in "".join(query).split("&") if one]:
        if name == "token-file" and path:
            found.token_file = Path(unquote(path))
            continue
        if scheme in (None, "http", "https") and name not in (*_FILES, "token-file"):
            continue  # such a URL may be shared with other programs, which have parameters of their own
        if name not in _FILES or not path or scheme not in ("kvstores", "https"):
            raise ValueError(
                f"only a kvstores:// URL takes parameters, and these are {', '.join(_FILES)}; any URL takes token-file"
            )
        found.files[name] = Path(unquote(path))
    if found.user and found.token_file:
        raise ValueError("a URL can have either a user or a token-file")
    if ("cert" in found.files) != ("key" in found.files):
        raise ValueError("the parameters cert and key of a URL must be given together")
    found.is_plain |= scheme == "kvstore"
    for host in parts["hosts"].removesuffix("/").removesuffix(",").split(","):
        if (address := _HOST.fullmatch(host.strip())) is None:
            raise ValueError(f"a URL must have the form {_FORM}, without a path")
        port = ":2379" if scheme in _SCHEMES and not address["port"] else ""
        found.endpoints.append(f"{_SCHEMES.get(scheme, scheme)}://{address[0]}{port}" if scheme else address[0])
