"""Keeps the password of a URL out of what Celery prints. Kombu cannot parse a URL with several members."""

import re
from typing import Final
from urllib.parse import quote

from kvstore.common.client_urls import parse_endpoints

# As for the client, a login extends to the last "@" before the parameters.
_LOGIN: Final = re.compile(r"(?<=://)(?:(?!\?(?:cacert|cert|key|credentials|token-file)=).)*@", re.DOTALL)


def check_url(url: str | None, setting: str) -> str:
    """Return the URL, or raise ValueError if it is malformed."""
    if not url or not url.startswith(("kvstore://", "kvstores://")):
        raise ValueError(f"{setting} must begin with kvstore://, or with kvstores:// for TLS")
    parse_endpoints(url)
    return url


def without_backend_name(setting: object) -> str:
    """Return the URL in a `result_backend`, which Celery also accepts in the form BACKEND+URL."""
    return re.sub(r"^[^/+]*\+", "", str(setting))


def without_login(url: str) -> str:
    return _LOGIN.sub("", url, count=1)


def with_login(url: str, user: str | None, password: str | None) -> str:
    if not user:
        return url
    login = f"{quote(user, safe='')}:{quote(password or '', safe='*')}"
    return without_login(url).replace("://", f"://{login}@", 1)


def masked(url: str, mask: str = "**") -> str:
    return with_login(url, parse_endpoints(url).user, mask)
