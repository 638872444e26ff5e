"""Count calls by their type and by the API version that their client reports, for the metrics.

A total looks like `{("unary", "3.5"): 120, ("stream", "unknown"): 2}`. To keep calls cheap, a connection only
increments two numbers, and all of its calls are attributed to the version of its latest request.
"""

import re
from collections import Counter
from typing import Final, final

from kvstore.rpc.server.connection.request_parsing import API_VERSION
from kvstore.rpc.server.connection.routing import Route

UNKNOWN_VERSION: Final = "unknown"  # the metrics label for a missing or implausible API version
VERSIONS_MAX: Final = 100  # maximum number of distinct API versions counted, since clients may send anything
_VERSION: Final = re.compile(r"\d{1,4}(\.\d{1,4}){1,2}[-+.\w]{0,20}", re.ASCII)  # such as 3.5 or 3.6.0-rc.1


@final
class CallsBegun:
    """The number of calls that have begun on one connection."""

    def __init__(self, route: Route) -> None:
        self.total = 0
        self.streaming = 0
        self._route = route  # has the headers of the connection's latest request

    def add_to(self, by_version: Counter[tuple[str, str]]) -> None:
        if not self.total:
            return
        reported = self._route.head.by_name.get(API_VERSION, b"").decode("latin-1")
        version = reported if _VERSION.fullmatch(reported) else UNKNOWN_VERSION
        _add(by_version, "unary", version, self.total - self.streaming)
        _add(by_version, "stream", version, self.streaming)


def _add(by_version: Counter[tuple[str, str]], call_type: str, version: str, calls: int) -> None:
    is_new = (call_type, version) not in by_version
    if is_new and len(by_version) >= VERSIONS_MAX:
        version = UNKNOWN_VERSION
    by_version[call_type, version] += calls
