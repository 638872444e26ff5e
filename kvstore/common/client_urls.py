"""Reads the endpoints of a client, which may be one URL that also has its credentials and its TLS files.

    kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT          kvstores:// and https:// use TLS
    kvstores://HOST?cacert=PATH&cert=PATH&key=PATH       the port is 2379 unless it is given
    kvstores://HOST?credentials=FOLDER                   those three files, from `kvstore key credentials`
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
CREDENTIAL_FILES: Final = {"cacert": "ca.crt", "cert": "tls.crt", "key": "tls.key"}  # as in a Kubernetes Secret

_KVSTORE_SCHEMES: Final = {"kvstore": "http", "kvstores": "https"}
_TLS_PARAMETERS: Final = ("cacert", "cert", "key", "credentials")
_FORM: Final = "kvstore://USER:PASSWORD@HOST:PORT,HOST:PORT"
_BAD_PARAMETER: Final = (
    f"only a kvstores:// URL takes parameters, and these are {', '.join(_TLS_PARAMETERS)}; any URL takes token-file"
)
_DEFAULT_PORT: Final = 2379

# The comma in "http://a:1,http://b:2", but not the one in "kvstore://a:1,b:2".
_COMMA_BEFORE_URL: Final = re.compile(r",\s*(?=\w+://|unixs?:/)")
# The start of a URL that is more than one plain address such as "http://a:1". Its commas do not separate endpoints.
_NEEDS_PARSING: Final = re.compile(
    r"""  \s* kvstores? :/                     # kvstore://a,b
        | \s* kvstores? \+                     # kvstore+tls://a, which `_add_url` rejects with advice
        | \s* (?!unix) \w[\w+.-]* :/ .* [@?]   # http://ann:pw@a:1 or https://a:1?cacert=ca.pem, but no socket path
    """,
    re.IGNORECASE | re.VERBOSE,
)
# The "?" before the parameters, as opposed to a "?" in a password.
_QUERY_START: Final = re.compile(
    r"""  \? (?= (?:cacert|cert|key|credentials|token-file) = )   # a known parameter follows
        | \? (?= [^@]* $ )                                        # no "@" follows, so the login is over
    """,
    re.VERBOSE,
)
_URL_PARTS: Final = re.compile(
    r"""  (?: (?P<scheme> [\w+.-]+ ) :/+ )?
          (?: (?P<login> .* ) @ )?   # up to the last "@", because passwords are often not percent-encoded
          (?P<hosts> [^@]* )
    """,
    re.DOTALL | re.VERBOSE,
)
_HOST: Final = re.compile(r"(?:[\w.-]+|\[[\w:.%]+\])(?P<port>:\d{1,5})?")  # such as "db.local" or "[::1]:2379"


@dataclass
class ClientUrl:
    """The addresses, credentials and TLS files that a client's endpoints specify."""

    endpoints: list[str] = field(default_factory=list)
    user: str = ""
    password: str = field(default="", repr=False)
    token_file: Path | None = None
    files: dict[str, Path] = field(default_factory=dict)  # the TLS files, by the keys of `CREDENTIAL_FILES`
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
        if url_text := _text_to_parse(endpoint):
            _add_url(url, url_text)
        else:
            url.endpoints.append(endpoint)  # an invalid endpoint raises an error when it is first used

    if url.is_plain and has_tls:
        raise ValueError("a kvstore:// URL does not use TLS, but TLS options are given; use kvstores://")
    return url


def _split(text: str) -> list[str]:
    """Split a list at its commas, except for those between the hosts of one URL."""
    endpoints = []
    for part in _COMMA_BEFORE_URL.split(text):
        if _NEEDS_PARSING.match(part):
            endpoints.append(part)
        else:
            endpoints += [endpoint.strip() for endpoint in part.split(",")]
    return [endpoint for endpoint in endpoints if endpoint]


def _text_to_parse(endpoint: object) -> str | None:
    """Return the text to parse as a URL, or None if the endpoint is to be used as it is."""
    if not isinstance(endpoint, str):  # a caller's mistake, which is reported when the endpoint is used
        return None
    if _NEEDS_PARSING.match(endpoint):
        return endpoint.strip()

    # A login without a scheme must be parsed too, although `_split` treats it like a plain address.
    has_login = "@" in endpoint and not endpoint.startswith("unix")  # as in "ann:pw@a:1"
    return endpoint if has_login else None


def _split_query(text: str) -> tuple[str, str]:
    """Split "kvstores://a?cacert=ca.pem" into "kvstores://a" and "cacert=ca.pem"."""
    mark = _QUERY_START.search(text)
    if mark is None:
        return text, ""
    return text[: mark.start()], text[mark.end() :]


def _add_url(url: ClientUrl, text: str) -> None:
    address, query = _split_query(text)
    parts = _URL_PARTS.fullmatch(address)
    if parts is None or parts["scheme"] not in (None, "http", "https", *_KVSTORE_SCHEMES):
        raise ValueError(f"a URL must have the form {_FORM}, or begin with kvstores:// for TLS")
    scheme = parts["scheme"]
    if scheme == "kvstore":
        url.is_plain = True

    if parts["login"]:
        _add_login(url, parts["login"])
    for parameter in query.split("&"):
        if parameter:
            _add_parameter(url, scheme, parameter)
    _check_credentials(url)

    hosts = parts["hosts"].removesuffix("/").removesuffix(",")
    url.endpoints += [_endpoint(scheme, host.strip()) for host in hosts.split(",")]


def _check_credentials(url: ClientUrl) -> None:
    if url.user and url.token_file:
        raise ValueError("a URL can have either a user or a token-file")
    if ("cert" in url.files) != ("key" in url.files):
        raise ValueError("the parameters cert and key of a URL must be given together")


def _add_login(url: ClientUrl, login: str) -> None:
    user, _, password = map(unquote, login.partition(":"))
    is_second_login = url.user and (url.user, url.password) != (user, password)
    if not user or is_second_login:
        raise ValueError(f"the endpoints must name one user, as in {_FORM}")
    url.user = user
    url.password = password


def _add_parameter(url: ClientUrl, scheme: str | None, parameter: str) -> None:
    name, _, path = parameter.partition("=")
    if name == "token-file":
        if not path:
            raise ValueError(_BAD_PARAMETER)
        url.token_file = Path(unquote(path))
    elif name in _TLS_PARAMETERS:
        uses_tls = scheme in ("kvstores", "https")
        if not path or not uses_tls:
            raise ValueError(_BAD_PARAMETER)
        if name == "credentials":
            url.files |= {kind: Path(unquote(path), file) for kind, file in CREDENTIAL_FILES.items()}
        else:
            url.files[name] = Path(unquote(path))
    elif scheme in _KVSTORE_SCHEMES:  # any other URL may be shared with programs that have parameters of their own
        raise ValueError(_BAD_PARAMETER)


def _endpoint(scheme: str | None, host: str) -> str:
    address = _HOST.fullmatch(host)
    if address is None:
        raise ValueError(f"a URL must have the form {_FORM}, without a path")

    if scheme is None:
        return host
    if scheme not in _KVSTORE_SCHEMES:
        return f"{scheme}://{host}"
    if not address["port"]:
        host = f"{host}:{_DEFAULT_PORT}"
    return f"{_KVSTORE_SCHEMES[scheme]}://{host}"
