"""The entry points through which the user ann can write to a cluster: the columns of the table in test_table.py."""

import asyncio
import base64
import json
import subprocess
import urllib.error
import urllib.request
from contextlib import ExitStack
from itertools import count

from kvstore.client import Client, ClientError, SyncClient, txn
from kvstore.tasks import App, TaskFailed, current
from tests.kvstore.tasks.workers import working
from tests.kvstore.ways_to_write.web_ui import WebUi
from tests.support.cluster import Cluster, clean_environment
from tests.support.programs import shared_kvctl
from tests.support.waiting import wait_for

ANN = {"user": "ann", "password": "pw", "timeout": 30}
REFUSALS = (ClientError, TaskFailed, RuntimeError)
numbers = count()


class Site:
    """A running cluster with the users root and ann."""

    def __init__(self, cluster, stack):
        self.url = stack.enter_context(cluster).endpoints[-1]
        self.root = stack.enter_context(SyncClient(self.url, **ANN | {"user": "root"}))

    def command(self, *words, user="ann"):
        return [shared_kvctl(), f"--endpoints={self.url}", f"--user={user}:pw", "--command-timeout=30s", *words]

    def kvctl(self, *words, user="ann", stdin=None):
        command = self.command(*words, user=user)
        done = subprocess.run(
            command, input=stdin, env=clean_environment(), capture_output=True, text=True, check=False
        )
        check_exit(done.returncode, done.stderr)
        return done.stdout


def check_exit(code, errors):
    assert "Traceback" not in errors
    if code:
        raise RuntimeError(errors)


class EntryPoint(ExitStack):
    def __init__(self, site, folder):
        super().__init__()
        self.site = site
        self.folder = folder

    def write(self, operation, key, argument, **options):
        """Perform `operation` ("put" or "increment") as the client method of that name does.

        Raises one of REFUSALS if the write is rejected.
        """
        raise NotImplementedError

    def append(self, stream, event, expected):
        """Append an event with the operation of a transaction."""
        self.write("append", stream, event, expected=expected)

    def write_twice(self, key):
        """Put a key, and repeat the request as a client would after a lost response."""
        self.write("put", key, "1", idempotency_key=key)
        self.cross()
        self.write("put", key, "1", idempotency_key=key)

    def start(self, function, id_):
        """Start a run of a workflow without arguments, in the queue with the run's id."""
        raise NotImplementedError

    def signal(self, id_, name, value):
        raise NotImplementedError

    def resume(self, id_):
        """Resume a failed run. Returns the kinds of the entries that its journal had before."""
        raise NotImplementedError

    def cross(self):
        """A hook that runs between a write and its check. The backup entry points replace `site` with a restored
        cluster.
        """


def run_of(function, id_):
    return function.using(id=id_, queue=id_)


class Async(EntryPoint):
    def write(self, operation, key, argument, **options):
        self._call(lambda client: getattr(client, operation)(key, argument, **options))

    def append(self, stream, event, expected):
        self._call(lambda client: client.txn(then=[txn.append(stream, event, expected=expected)]))

    def start(self, function, id_):
        self._call(lambda client: client.tasks.submit([run_of(function, id_).task()]))

    def signal(self, id_, name, value):
        self._call(lambda client: client.txn(then=[txn.signal(id_, name, value)]))

    def resume(self, id_):
        journal = self._call(lambda client: client.tasks.journal(id_))
        self._call(lambda client: client.tasks.retry(id_))
        return [entry.kind for entry in journal]

    def _call(self, use):
        async def call():
            async with Client(self.site.url, **ANN) as client:
                return await use(client)

        return asyncio.run(call())


class Blocking(Async):
    def _call(self, use):
        with SyncClient(self.site.url, **ANN) as client:
            return use(client)


class Kvctl(EntryPoint):
    def write(self, operation, key, argument, ttl=None, keep_ttl=False, idempotency_key=None):
        flags = {f"--ttl={ttl}s": ttl, "--keep-ttl": keep_ttl, f"--idempotency-key={idempotency_key}": idempotency_key}
        self.site.kvctl(
            operation, key, argument if operation == "put" else f"--by={argument}", *filter(flags.get, flags)
        )

    def append(self, stream, event, expected):
        output = self.site.kvctl("txn", stdin=f"\nappend {stream} {event} --expected {expected}\n")
        assert output.split() == ["SUCCESS", str(expected + 1)]

    def start(self, function, id_):
        self.site.kvctl("task", "submit", function.name, "--workflow", f"--id={id_}", f"--queue={id_}")

    def signal(self, id_, name, value):
        self.site.kvctl("task", "signal", id_, name, json.dumps(value))

    def resume(self, id_):
        journal = json.loads(self.site.kvctl("task", "show", id_, "-w", "json"))["journal"]
        self.site.kvctl("task", "retry", id_)
        assert self.site.kvctl("task", "show", id_).endswith("\tresume\t\t\tby ann\n")
        return [entry["kind"] for entry in journal]


class Http(EntryPoint):
    def write(self, operation, key, argument, ttl=0, keep_ttl=False, idempotency_key=""):
        body = {"key": encoded(key), "ttl_ms": 1000 * ttl}
        body |= {"value": encoded(argument), "keep_ttl": keep_ttl} if operation == "put" else {"by": argument}
        is_etcds = operation == "put" and not (ttl or keep_ttl)
        self.post("kv/put" if is_etcds else f"keys/{operation}", body, idempotency_key)

    def append(self, stream, event, expected):
        append = {"stream": encoded(stream), "events": [encoded(event)], "expected": expected}
        [response] = self.post("keys/txn", {"success": [{"request_append": append}]})["responses"]
        assert response["response_append"]["version"] == str(expected + 1)

    def start(self, function, id_):
        task = {"id": id_, "queue": id_, "name": function.name, "payload": encoded("[[],{}]"), "is_workflow": True}
        self.post("tasks/submit", {"tasks": [task]})

    def signal(self, id_, name, value):
        signal = {"id": id_, "name": name, "data": encoded(json.dumps(value))}
        self.post("keys/txn", {"success": [{"request_signal": signal}]})

    def resume(self, id_):
        journal = self.post("tasks/journal", {"id": id_})["entries"]
        self.post("tasks/retry", {"id": id_})
        return [entry["kind"].lower() for entry in journal]

    def post(self, route, body, idempotency_key=""):
        token = self._post("auth/authenticate", {"name": "ann", "password": "pw"}, {})["token"]
        return self._post(
            route, body, {"Authorization": token} | ({"Idempotency-Key": idempotency_key} if idempotency_key else {})
        )

    def _post(self, route, body, headers):
        request = urllib.request.Request(f"{self.site.url}/v3/{route}", json.dumps(body).encode(), headers)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                raise RuntimeError(error.read().decode()) from None


def encoded(text):
    return base64.b64encode(text.encode()).decode()


class Browser(EntryPoint):
    def __enter__(self):
        self._ui = self.enter_context(WebUi(self.site.url, "ann", "pw"))
        return self

    def write(self, operation, key, argument, ttl=None, keep_ttl=False):
        self._ui.put(key, argument, ttl)  # the editor keeps a TTL by default

    def write_twice(self, key):
        self._ui.put_losing_response(key, "1")

    def resume(self, id_):
        return self._ui.resume(id_)


class AppTransaction(EntryPoint):
    def write(self, operation, key, argument, idempotency_key="", **options):
        """The task id serves as the idempotency key."""
        self._change(lambda change: getattr(change, operation)(key, argument, **options), idempotency_key)

    def start(self, function, id_):
        self._change(lambda change: change.submit(run_of(function, id_)))

    def signal(self, id_, name, value):
        self._change(lambda change: change.signal(id_, name, value))

    def _change(self, add, id_=""):
        async def change():
            async with App(self.site.url, **ANN) as app:
                await self.commit(app, add, id_)

        asyncio.run(change())

    async def commit(self, app, add, id_):
        async with app.transaction(must_commit=False) as change:  # a repetition commits nothing
            add(change)
            change.submit(app.task(name="idle", queue="idle")(lambda: None).using(id=id_))


class Completion(AppTransaction):
    async def commit(self, app, add, id_):
        function = app.task(name="write", retries=0)(lambda: add(current()))
        async with working(app):
            await (await app.submit(function.using(id=id_))).result(30)


class GroupDone(EntryPoint):
    method = "consume"

    def write(self, operation, key, argument, times=1, **options):
        self._done(getattr(txn, operation)(key, argument, **options), times)

    def start(self, function, id_):
        self._done(txn.submit(run_of(function, id_).task()))

    def signal(self, id_, name, value):
        self._done(txn.signal(id_, name, value))

    def _done(self, operation, times=1):
        name = f"topic{next(numbers)}"
        self.site.root.publish(name, "")
        with SyncClient(self.site.url, **ANN) as client, getattr(client, self.method)(name, topic=name) as messages:
            message = next(iter(messages))
            for _ in range(times):
                assert messages.done(message, [operation])

    def write_twice(self, key):
        """Acknowledge one message twice. The message serves as the idempotency key."""
        self.write("put", key, "1", times=2)


class OrderedDone(GroupDone):
    method = "subscribe"


class Restore(EntryPoint):
    def write(self, operation, key, argument, **options):
        """Root writes the key with quotas lifted and deletes it. Then ann restores the key from the history."""
        root = self.site.root
        quotas = [one for one in root.quotas().prefixes if key.encode().startswith(one.prefix)]
        for quota in quotas:
            root.remove_prefix_quota(quota.prefix)
        getattr(root, operation)(key, argument, **options)
        deleted = root.delete(key).header.revision
        for quota in quotas:
            root.set_prefix_quota(quota.prefix, max_keys=quota.max_keys)
        self.site.kvctl("history", "restore", key, "--exact", f"--at=rev{deleted - 1}", "--yes")


class Import(EntryPoint):
    def write(self, operation, key, argument, **options):
        """Root writes the key under another prefix, and ann copies the key from there."""
        getattr(self.site.root, operation)(f"source/{key}", argument, **options)
        self.copy(key)

    def copy(self, key):
        file = self.folder / f"{next(numbers)}.jsonl"
        folder = key.rpartition("/")[0]
        self.site.kvctl("export", f"--prefix=source/{folder}/", str(file))
        self.site.kvctl("import", str(file), f"--prefix={folder}/")


class Mirror(Import):
    def copy(self, key):
        root = self.site.root
        flags = (f"--prefix=source/{key}", f"--dest-prefix={key}")
        wanted = root.get(f"source/{key}").value
        command = self.site.command("make-mirror", self.site.url, *flags)
        with subprocess.Popen(command, env=clean_environment(), stderr=subprocess.PIPE, text=True) as mirror:
            try:
                wait_for(lambda: mirror.poll() is not None or root.get(key).value == wanted)
                code = mirror.poll()
            finally:
                mirror.kill()
            check_exit(code, mirror.stderr.read())


class Backup(Blocking):
    save = ("backup", "create")

    def cross(self):
        cluster = Cluster(1, self.folder)
        file = str(self.folder / "backup")
        self.site.kvctl(*self.save, file, user="root")
        flags = [one for one in cluster.members[0].arguments if one.startswith(("--name", "--data-dir", "--initial"))]
        self.site.kvctl("snapshot", "restore", f"--from={file}", *flags)
        self.site = Site(cluster, self)


class Snapshot(Backup):
    save = ("snapshot", "save")


ENTRY_POINTS = {
    "Client": Async,
    "SyncClient": Blocking,
    "kvctl": Kvctl,
    "HTTP": Http,
    "web UI": Browser,
    "app.transaction": AppTransaction,
    "task completion": Completion,
    "group done": GroupDone,
    "ordered done": OrderedDone,
    "history restore": Restore,
    "export and import": Import,
    "mirror": Mirror,
    "complete backup": Backup,
    "etcd snapshot": Snapshot,
}
