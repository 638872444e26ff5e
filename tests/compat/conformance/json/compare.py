"""Sends the same HTTP request to two servers and compares the responses.

The status, the content type and every field of a JSON body are compared. IDs, terms, sizes and hashes differ even
between two etcd clusters, so only their presence is compared. Each server words its errors for malformed JSON
differently, so only their code is compared.
"""

import http.client
import json
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from tests.compat.conformance.json.requests import Request

OWN = ("cluster_id", "member_id", "raft_term", "raftTerm", "leader", "raftIndex", "raftAppliedIndex", "dbSize", "hash")
OWN_FIELDS = frozenset((*OWN, "dbSizeInUse", "token", "version", "clientURLs"))
CHOSEN_MAX = 1000  # larger IDs were chosen by the server
NOT_SERVED = "is not served by this version"


@dataclass(frozen=True)
class Answer:
    status: int
    content_type: str
    body: bytes

    @property
    def is_not_served(self) -> bool:
        return self.status == 501 and NOT_SERVED.encode() in self.body


class HttpSide:
    """A persistent HTTP connection to one server."""

    def __init__(self, url: str, *, is_etcd: bool = False) -> None:
        self.url = url
        self._is_etcd = is_etcd
        self._connection = http.client.HTTPConnection(urlsplit(url).netloc)

    def ask(self, request: Request) -> Answer:
        """Send a request. Only membership changes on etcd are retried, since 3.5.1 sometimes drops them."""
        attempts, seconds = (4, 5) if self._is_etcd and "/member/" in request.path else (1, 30)
        for attempt in range(attempts):
            try:
                self._connection.request(request.method, request.path, request.body, request.headers)
                self._connection.sock.settimeout(seconds)
                answer = self._connection.getresponse()
                return Answer(answer.status, answer.getheader("content-type", ""), answer.read())
            except TimeoutError:
                self._connection.close()
                if attempt + 1 == attempts:
                    raise AssertionError(f"{self.url} does not answer {request}") from None
        raise AssertionError("no attempt")

    def open(self, request: Request) -> http.client.HTTPResponse:
        """Send a request for a streaming response, on a new connection. The caller must close the response."""
        connection = http.client.HTTPConnection(urlsplit(self.url).netloc, timeout=20)
        connection.request(request.method, request.path, request.body, request.headers)
        return connection.getresponse()

    def close(self) -> None:
        self._connection.close()


def comparable(answer: Answer) -> tuple[int, str, Any]:
    if answer.content_type != "application/json":
        return answer.status, answer.content_type, answer.body
    return answer.status, answer.content_type, _told(json.loads(answer.body)) if answer.body else b""


def _told(value: Any) -> Any:
    if isinstance(value, list):
        return [_told(one) for one in value]
    if not isinstance(value, dict):
        return value
    found = {name: "here" if name in OWN_FIELDS else _told(content) for name, content in value.items()}
    if "members" in found:
        return {**found, "members": len(found["members"])}
    if "leases" in found:
        leases = [lease["ID"] for lease in value["leases"] if int(lease["ID"]) <= CHOSEN_MAX]
        found = {**found, "leases": leases}
        return found if leases else {name: content for name, content in found.items() if name != "leases"}
    for name in ("ID", "lease"):
        if int(found.get(name, 0)) > CHOSEN_MAX:
            found[name] = "made up"
    if "grantedTTL" in found:
        found["TTL"] = "here"  # the remaining TTL may drop by a second between the two requests
    if "error" in found and isinstance(found["error"], str):
        return {"code": found["code"], "text": found["error"] if _is_servers(found["error"]) else "about the document"}
    return found


def _is_servers(text: str) -> bool:
    """Return whether an error text comes from an RPC handler rather than from the JSON parser."""
    return text.startswith(("etcdserver: ", "election: ", "auth: ", "grpc: ", '"leader"', "context "))
