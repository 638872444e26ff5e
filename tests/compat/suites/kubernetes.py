"""Runs a Kubernetes API server on three etcd members and another on three kvstore members, and compares them.

    python -m tests.compat.suites.kubernetes [--objects 5000] [--compaction 300] [--release R] [--etcd-release R]

The server is the API server for custom resources that Kubernetes publishes as a Go module, and this script is its HTTPS
client. The two systems alternate step by step. The script prints each step's result and duration, and the exit code is
1 if a result differs from etcd's.

The API server stores 5,000 custom objects in three members and compacts the store every 5 minutes, which is its
default. A client creates, lists, updates, watches and deletes the objects through the API server.

The suite checks paged lists, optimistic concurrency, watches while the store's leader is killed, and that a list
cannot be continued after a compaction.

In the compaction phase, the system that goes first waits for the compaction of both, so those two times are not
comparable. The API server deletes one object at a time, with a linearizable get and a conditional delete. These calls
cannot share an entry, so that phase is limited by the CPU time of a single request, like `go-put-1`.
"""

import argparse
import collections
import contextlib
import http.client
import itertools
import json
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from kvstore.rpc.tls import client_context
from tests.compat.clients.servers import etcds, ours
from tests.compat.suites import modules
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

WORKERS = 20
PAGE = 500
FAILED = "failed: "
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
NOTES = "/apis/compat.example/v1/notes"
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "notes.compat.example"},
    "spec": {
        "group": "compat.example",
        "scope": "Cluster",
        "names": {"plural": "notes", "singular": "note", "kind": "Note", "listKind": "NoteList"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {
                    "openAPIV3Schema": {
                        "type": "object",
                        "properties": {"text": {"type": "string"}, "count": {"type": "integer"}},
                    }
                },
            }
        ],
    },
}


class Api:
    """An HTTPS client for the API server, with one connection per thread."""

    def __init__(self, port: int, tls: ssl.SSLContext) -> None:
        self._port = port
        self._tls = tls
        self._own = threading.local()

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self._port, timeout=60, context=self._tls)

    def __call__(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """Send a request and return its status and body, or 0 and the error if no response arrived."""
        if not hasattr(self._own, "connection"):
            self._own.connection = self.connect()
        idle = self._own.connection.sock is not None
        headers = {"Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json"}
        try:
            self._own.connection.request(method, path, body and json.dumps(body), headers)
            response = self._own.connection.getresponse()
            answer = response.read().decode()
            return response.status, json.loads(answer) if answer.startswith("{") else answer
        except (OSError, http.client.HTTPException) as error:
            self._own.connection.close()
            # Retry if the server has closed the idle connection.
            if idle and isinstance(error, http.client.RemoteDisconnected | ssl.SSLEOFError | BrokenPipeError):
                return self(method, path, body)
            return 0, repr(error)

    def pages(self) -> Iterator[Any]:
        """List all Note objects page by page, as clients of large clusters do."""
        more = ""
        while True:
            status, page = self("GET", f"{NOTES}?limit={PAGE}&continue={more}")
            assert status == 200, page
            yield page
            more = page["metadata"].get("continue")
            if not more:
                return


class Watch:
    """Records the changes since a resource version. Like Kubernetes' own clients, it resumes a watch that closes."""

    def __init__(self, api: Api, version: str) -> None:
        self.seen: dict[str, list[tuple[str, int]]] = collections.defaultdict(list)
        self.ended = False
        self.lost = 0  # count of 410 Gone errors, each of which would make a client relist
        self._api = api
        self._version = version
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self) -> None:
        while not self.ended:
            connection = self._api.connect()
            with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
                connection.request("GET", f"{NOTES}?watch=1&allowWatchBookmarks=1&resourceVersion={self._version}")
                for line in connection.getresponse():
                    if self.ended:
                        return
                    self._take(json.loads(line))
            time.sleep(0.1)

    def _take(self, event: Any) -> None:
        if event.get("type", "ERROR") == "ERROR":
            self.lost += event.get("code", event.get("object", {}).get("code")) == 410
            return
        self._version = event["object"]["metadata"]["resourceVersion"]
        if event["type"] != "BOOKMARK":
            self.seen[event["object"]["metadata"]["name"]].append((event["type"], event["object"].get("count", 0)))


class Trial:
    """The steps of the comparison, in order. Each returns a result that must be the same on etcd and on kvstore."""

    def __init__(self, api: Api, servers: Cluster, objects: int) -> None:
        self._api = api
        self._servers = servers
        self._names = [f"note-{number:05}" for number in range(objects)]
        self._counts = itertools.count(1)

    def define(self) -> str:
        """define a custom resource"""
        status, answer = self._api("POST", DEFINITIONS, DEFINITION)
        assert status == 201, answer
        wait_for(lambda: self._api("GET", NOTES)[0] == 200, "the kind is served")
        return "served"

    def create(self) -> str:
        """20 clients create objects of 1 kB"""
        kind = {"apiVersion": "compat.example/v1", "kind": "Note"}
        notes = [{**kind, "metadata": {"name": name}, "text": name * 100, "count": 0} for name in self._names]
        statuses = self._all(lambda note: self._api("POST", NOTES, note)[0], notes)
        return f"{statuses.count(201)} created"

    def pages(self) -> str:
        """list all objects in pages of 500"""
        pages = list(self._api.pages())
        self._begun = pages[0]["metadata"]["continue"]
        names = [item["metadata"]["name"] for page in pages for item in page["items"]]
        assert names == self._names, "a list is whole, in order, and names each once"
        return f"{len(pages)} pages, {len({page['metadata']['resourceVersion'] for page in pages})} revision"

    def whole(self) -> str:
        """list all objects at once, 10 times, each after an update"""
        for count in itertools.islice(self._counts, 10):
            self._change(self._names[0], count)
            status, answer = self._api("GET", NOTES)
            assert status == 200, answer
            assert answer["items"][0]["count"] == count, "a list shows what was written before it"
        return f"{len(answer['items'])} objects, the change among them"

    def count_up(self) -> str:
        """20 clients increment one number with optimistic concurrency"""
        path = f"{NOTES}/{self._names[1]}"
        start = self._api("GET", path)[1]["count"]

        def add(_: int) -> int:
            status = 409
            while status == 409:
                note = self._api("GET", path)[1]
                status = self._api("PUT", path, {**note, "count": note["count"] + 1})[0]
            return status

        statuses = self._all(add, range(200))
        return f"{statuses.count(200)} additions, the number grew by {self._api('GET', path)[1]['count'] - start}"

    def watch(self) -> str:
        """watch 3 updates of each object"""
        return self._followed(lambda: None)

    def failover(self) -> str:
        """the same, while the store's leader is killed"""
        return self._followed(self._servers.kill_leader)

    def compaction(self) -> str:
        """continue a paged list after the API server has compacted the store"""

        def answer() -> str | None:
            self._change(self._names[0], next(self._counts))
            status, page = self._api("GET", f"{NOTES}?limit={PAGE}&continue={self._begun}")
            if status == 200:
                time.sleep(1)
                return None
            return f"{status} {page['reason']}"

        return wait_for(answer, "the store is compacted", timeout=3000)

    def delete(self) -> str:
        """delete all objects, retrying requests that exceed the API server's one-minute timeout"""
        wait_for(lambda: self._api("DELETE", NOTES)[0] == 200, "the objects are deleted", timeout=600)
        return f"{len(self._api('GET', NOTES)[1]['items'])} left"

    def _followed(self, disturb: Callable[[], object]) -> str:
        watch = Watch(self._api, next(self._api.pages())["metadata"]["resourceVersion"])
        counts = list(itertools.islice(self._counts, 3))
        for count in counts:
            if count == counts[1]:
                threading.Timer(0.5, disturb).start()
            self._all(lambda name, count=count: self._change(name, count), self._names)
        expected = {name: [("MODIFIED", count) for count in counts] for name in self._names}
        wait_for(lambda: sum(map(len, watch.seen.values())) >= 3 * len(self._names), "the watch catches up")
        watch.ended = True
        assert watch.seen == expected, "a watch tells each change once and in order"
        return f"{3 * len(self._names)} events, relisted {watch.lost} times"

    def _change(self, name: str, count: int) -> None:
        """Set an object's count, retrying until that succeeds, since writes can fail during a leader election."""
        wait_for(lambda: self._api("PATCH", f"{NOTES}/{name}", {"count": count})[0] == 200, f"a change of {name}")

    def _all(self, do: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
        with ThreadPoolExecutor(WORKERS) as pool:
            return list(pool.map(do, items))


STEPS = (
    Trial.define,
    Trial.create,
    Trial.pages,
    Trial.whole,
    Trial.count_up,
    Trial.watch,
    Trial.failover,
    Trial.compaction,
    Trial.delete,
)


@contextlib.contextmanager
def api_server(program: Path, folder: Path, servers: Cluster, compaction: int) -> Iterator[Api]:
    """Start an API server that stores its data in `servers`, and yield a client for it.

    It must delegate authorization to a core API server, so it is pointed at itself. It never needs that for the test's
    admin certificate.
    """
    certificates = Certificates(folder)
    admin = certificates.authority.sign("admin", organization="system:masters")
    port = free_ports(1)[0]
    cluster = {"server": f"https://127.0.0.1:{port}", "certificate-authority": str(certificates.ca)}
    user = {"client-certificate": str(admin.cert), "client-key": str(admin.key)}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "own", "cluster": cluster}],
        "users": [{"name": "admin", "user": user}],
        "contexts": [{"name": "own", "context": {"cluster": "own", "user": "admin"}}],
        "current-context": "own",
    }
    (folder / "kubeconfig").write_text(json.dumps(config))
    command = [
        program,
        f"--etcd-servers={','.join(servers.endpoints)}",
        f"--etcd-compaction-interval={compaction}s",
        f"--secure-port={port}",
        "--bind-address=127.0.0.1",
        f"--tls-cert-file={certificates.server.cert}",
        f"--tls-private-key-file={certificates.server.key}",
        f"--client-ca-file={certificates.ca}",
        "--authentication-skip-lookup",
        *(f"--{flag}kubeconfig={folder / 'kubeconfig'}" for flag in ("", "authentication-", "authorization-")),
        # These plugins need namespaces and webhooks from a core API server, and there is none.
        "--disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionPolicy,MutatingAdmissionWebhook,"
        "ValidatingAdmissionPolicy,ValidatingAdmissionWebhook",
        "--enable-priority-and-fairness=false",
    ]
    tls = client_context(certificates.ca)
    tls.load_cert_chain(admin.cert, admin.key)
    api = Api(port, tls)
    with (folder / "apiserver.log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            wait_for(lambda: api("GET", DEFINITIONS)[0] == 200, f"the API server; see {log.name}", timeout=60)
            yield api
        finally:
            process.kill()


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat.suites.kubernetes", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--objects", type=int, default=5000)
    parser.add_argument("--compaction", type=int, default=300, help="seconds between compactions")
    parser.add_argument("--release", default=modules.KUBERNETES, help="the release of the API server")
    parser.add_argument("--etcd-release", default=modules.ETCD, help="the release of etcd to compare with")
    options = parser.parse_args()
    if options.objects <= PAGE:
        parser.error(f"--objects: more than a page of {PAGE} is needed")
    program = modules.apiserver(options.release)
    etcd = modules.programs(options.etcd_release)[0] / "etcd"
    good = True
    with contextlib.ExitStack() as stack:
        trials = {}
        for name, start in ("etcd", lambda folder: etcds(folder, etcd)), ("kvstore", ours):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            servers = stack.enter_context(start(folder))
            api = stack.enter_context(api_server(program, folder, servers, options.compaction))
            trials[name] = Trial(api, servers, options.objects)
        print(
            f"| {options.objects:,} objects | result | etcd {options.etcd_release}, s | kvstore, s |\n|---|---|---|---|"
        )
        for step in STEPS:
            (theirs, their_time), (own, own_time) = [timed(step, trial) for trial in trials.values()]
            same = own == theirs
            good = good and same and not own.startswith(FAILED)  # a step that fails on both proves nothing
            result = theirs if same else f"{theirs}; **kvstore: {own}**"
            print(f"| {step.__doc__} | {result} | {their_time:.1f} | {own_time:.1f} |", flush=True)
    return int(not good)


def timed(step: Callable[[Trial], str], trial: Trial) -> tuple[str, float]:
    began = time.monotonic()
    try:
        result = step(trial)
    except AssertionError as error:
        result = f"{FAILED}{error}"
    return result, time.monotonic() - began


if __name__ == "__main__":
    sys.exit(main())
