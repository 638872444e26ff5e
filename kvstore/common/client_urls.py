"""Reads the endpoints of a client, which may be one URL that also has its credentials and its TLS files.

    kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT          kvstores:// and https:// use TLS
    kvstores://HOST?cacert=PATH&cert=PATH&key=PATH       the port is 2379 unless it is given
    kvstores://HOST?token-file=PATH                      a token of an OpenID Connect issuer, instead of a user

Error messages never include the password.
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
_TLS_PARAMETERS: Final = ("cacert", "cert", "key")
_FORM: Final = "kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT"
_DEFAULT_PORT: Final = 2379

# The comma in "http://a:1,http://b:2", but not the one in "kvstore://a:1,b:2".
_COMMA_BEFORE_URL: Final = re.compile(r",\s*(?=\w+://|unixs?:/)")
# A URL that may have several hosts. It has one of our schemes ("kvstore://a,b"), a login ("http://ann:pw@a:1") or
# parameters ("https://a:1?cacert=ca.pem").
_CLIENT_URL: Final = re.compile(r"\s*kvstores?(?::/|\+)|\s*(?!unix)\w[\w+.-]*:/.*[@?]", re.IGNORECASE)
# The "?" before the parameters. Unlike a "?" in a password, it is followed by a known parameter, or by no "@".
_PARAMETERS: Final = re.compile(r"\?(?=(?:cacert|cert|key|token-file)=)|\?(?=[^@]*$)")
# [SCHEME://][LOGIN@]HOSTS. A password often has characters that should have been percent-encoded, so the login extends
# to the last "@".
_URL: Final = re.compile(r"(?:(?P<scheme>[\w+.-]+):/+)?(?:(?P<login>.*)@)?(?P<hosts>[^@]*)", re.DOTALL)
_HOST: Final = re.compile(r"(?:[\w.-]+|\[[\w:.%]+\])(?P<port>:\d{1,5})?")  # such as "db.local" or "[::1]:2379"


@dataclass
class ClientUrl:
    """The addresses, credentials and TLS files that a client's endpoints specify."""

    endpoints: list[str] = field(default_factory=list)
    user: str = ""
    password: str = field(default="", repr=False)
    token_file: Path | None = None
    files: dict[str, Path] = field(default_factory=dict)  # by the names in `_TLS_PARAMETERS`
    is_plain: bool = False  # the scheme is kvstore://, which rules out TLS


def default_endpoints() -> str:
    return os.environ.get(URL_VARIABLE) or DEFAULT_ENDPOINT


def parse_endpoints(endpoints: str | Sequence[str], *, has_tls: bool = False) -> ClientUrl:
    """Split a URL, a comma-separated list or a sequence of endpoints. Raises ValueError.

    has_tls: the caller has been given TLS options, which a URL must not silently override.
    """
    if isinstance(endpoints, str):
        endpoints = _split(endpoints)

    url = ClientUrl()
    for endpoint in endpoints:
        if not isinstance(endpoint, str):
            url.endpoints.append(endpoint)  # an invalid endpoint raises an error when it is first used
        elif _CLIENT_URL.match(endpoint):
            _add_url(url, endpoint.strip())
        elif "@" in endpoint and not endpoint.startswith("unix"):  # a login without a scheme
            _add_url(url, endpoint)
        else:
            url.endpoints.append(endpoint)

    if url.is_plain and has_tls:
        raise ValueError("a kvstore:// URL does not use TLS, but TLS options are given; use kvstores://")
    return url


def _split(text: str) -> list[str]:
    """Split a list at its commas, except for those between the hosts of one URL."""
    endpoints = []
    for part in _COMMA_BEFORE_URL.split(text):
        if _CLIENT_URL.match(part):
            endpoints.append(part)
        else:
            endpoints += [endpoint.strip() for endpoint in part.split(",")]
    return [endpoint for endpoint in endpoints if endpoint]


def _add_url(url: ClientUrl, text: str) -> None:
    text, *query = _PARAMETERS.split(text, maxsplit=1)  # `query` has one item, or none
    parts = _URL.fullmatch(text)
    if parts is None or parts["scheme"] not in (None, "http", "https", *_SCHEMES):
        raise ValueError(f"a URL must have the form {_FORM}, or begin with kvstores:// for TLS")
    scheme = parts["scheme"]
    if scheme == "kvstore":
        url.is_plain = True

    if parts["login"]:
        _add_login(url, parts["login"])
    for parameter in "".join(query).split("&"):
        if parameter:
            _add_parameter(url, scheme, parameter)
    if url.user and url.token_file:
        raise ValueError("a URL can have either a user or a token-file")
    if ("cert" in url.files) != ("key" in url.files):
        raise ValueError("the parameters cert and key of a URL must be given together")

    hosts = parts["hosts"].removesuffix("/").removesuffix(",")
    url.endpoints += [_endpoint(scheme, host.strip()) for host in hosts.split(",")]


def _add_login(url: ClientUrl, login: str) -> None:
    user, _, password = map(unquote, login.partition(":"))
    is_second_login = url.user and (url.user, url.password) != (user, password)
    if not user or is_second_login:
        raise ValueError(f"the endpoints must name one user, as in {_FORM}")
    url.user = user
    url.password = password


def _add_parameter(url: ClientUrl, scheme: str | None, parameter: str) -> None:
    name, _, path = parameter.partition("=")
    is_ours = name in (*_TLS_PARAMETERS, "token-file")
    if not is_ours and scheme not in _SCHEMES:
        return  # such a URL may be shared with other programs, which have parameters of their own

    is_tls_file = name in _TLS_PARAMETERS and scheme in ("kvstores", "https")
    if path and name == "token-file":
        url.token_file = Path(unquote(path))
    elif path and is_tls_file:
        url.files[name] = Path(unquote(path))
    else:
        raise ValueError(
            f"only a kvstores:// URL takes parameters, and these are {', '.join(_TLS_PARAMETERS)}; "
            "any URL takes token-file"
        )


def _endpoint(scheme: str | None, host: str) -> str:
    address = _HOST.fullmatch(host)
    if address is None:
        raise ValueError(f"a URL must have the form {_FORM}, without a path")

    if scheme is None:
        return host
    if scheme not in _SCHEMES:
        return f"{scheme}://{host}"
    if not address["port"]:
        host = f"{host}:{_DEFAULT_PORT}"
    return f"{_SCHEMES[scheme]}://{host}"
