"""The audit log: every RPC and route is recorded when allowed and when denied, and no secret ever is."""

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
import structlog
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.json_format import MessageToJson
from structlog.testing import capture_logs
from typer.testing import CliRunner

from kvstore import errors
from kvstore.audit_log import record
from kvstore.audit_log import stream as stream_module
from kvstore.audit_log.describe import MESSAGES_MAX, Description
from kvstore.audit_log.stream import AuditStream
from kvstore.auth import methods
from kvstore.auth.settings import AuthSettings, OidcOptions
from kvstore.cli.commands import app
from kvstore.client import Client, SyncClient
from kvstore.common.reserved import BACKUP_QUEUE, SUBSCRIPTION_QUEUE
from kvstore.embedded import Member
from kvstore.operations.audit.policy import kind_of, request_type
from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.pb import keys_pb2, tasks_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.keys_pb2_grpc import KeysStub
from kvstore.pb.peer_pb2 import JoinRequest
from kvstore.pb.rpc_pb2_grpc import KVStub, LeaseStub
from kvstore.pb.tasks_pb2 import Task
from kvstore.pb.tasks_pb2_grpc import TasksStub
from kvstore.rpc import IMPLEMENTATIONS
from kvstore.settings.audit import AuditRule, AuditSettings
from kvstore.settings.config import resolve
from kvstore.settings.values import SettingsError
from tests.kvstore.store.services import rbac
from tests.kvstore.store.services.member import AUTH, RunningMember
from tests.kvstore.store.services.rbac_calls import PASSWORD, Simple, came_to
from tests.support.channels import make_channel
from tests.support.issuer import SUBJECT, Signer
from tests.support.ports import free_ports
from tests.support.waiting import until, wait_for
from tests.support.websocket import WebSocket

SECRET = "s3cr3t"
EVERYTHING = (AuditRule(),)
# The fields of requests that are names. The test fills every other text with SECRET, including those added later.
NAMES = (
    "key keys range_end prefix keep stop_keeping stream name names id queue queues group topic pattern owner user role "
    "version peerURLs"
)


def events(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")]


@asynccontextmanager
async def audited(
    folder: Path, settings: AuditSettings, implementation: str | None = None, auth: AuthSettings = AUTH
) -> AsyncIterator[Simple]:
    """Run a member with an audit stream, which is complete when the block ends."""
    stream = AuditStream(settings, "m1")
    record.STREAM.set(stream)
    try:
        async with RunningMember(folder / "state", implementation=implementation, auth=auth) as member:
            channel = make_channel(member.url)
            yield Simple(channel, member.server)
            await channel.close()
    finally:
        record.STREAM.set(None)
        stream.close()


def filled(message: Any, depth: int = 2) -> Any:
    """Put SECRET into every text of a message that is not a name."""
    for field in message.DESCRIPTOR.fields:
        target = getattr(message, field.name)
        if field.message_type is not None and depth:
            filled(target.add() if field.is_repeated else target, depth - 1)
        elif field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
            text = "name" if field.name in NAMES.split() else SECRET
            value = text if field.type == FieldDescriptor.TYPE_STRING else text.encode()
            target.append(value) if field.is_repeated else setattr(message, field.name, value)
    return message


def test_no_text_of_any_request_is_described_unless_it_is_a_name() -> None:
    for method in methods.METHODS:
        if message_type := request_type(method):
            request = filled(message_type(), depth=4).SerializeToString()
            assert SECRET not in str(Description(message_type, request, kind_of(method)).fields), method


@pytest.mark.slow
@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
async def test_every_rpc_is_recorded_when_allowed_and_when_denied(
    tmp_path: Path, implementation: str, logged: list[Any]
) -> None:
    """test_rbac.py ensures that every RPC has a case."""
    cases = list({case.method: case for case in reversed(rbac.CASES)}.values())
    expected = set()
    tokens = set()
    async with audited(tmp_path, AuditSettings(tmp_path / "audit", EVERYTHING), implementation) as proofs:
        await rbac.set_up(proofs.as_root, PASSWORD)
        side = rbac.Side(proofs.as_root)
        for case in cases:
            await rbac.before_cell(side)
            tokens.add(token := await proofs.log_in("root"))
            for user in ("bad", "root"):
                metadata = (("token", token if user == "root" else f"{SECRET}.1"), ("x-forwarded-for", user))
                is_denied = await came_to(case, metadata, side, proofs.channel) is not None
                assert not is_denied or user == "bad"
                expected.add((case.method[1:], user, is_denied))
    found = events(tmp_path / "audit")
    seen = {(one["action"], one.get("forwarded_for"), one["outcome"] == "denied") for one in found}
    seen |= {("kvstore.v1.Keys/PutMany", "root", False)}  # its puts are the events
    missing = {one for one in expected - seen if not one[0].endswith(("/Authenticate", "Health/Watch"))}
    assert not missing
    assert {("ann", "denied"), ("root", "ok")} <= {(e["user"], e["outcome"]) for e in found if e["kind"] == "login"}
    assert {one["user"] for one in found if one.get("forwarded_for") == "root" and one["kind"] != "login"} == {"root"}
    assert all(one["address"].startswith("127.0.0.1:") for one in found)
    assert [one["outcomes"] for one in found if "outcomes" in one] == [["failed"]]  # CompleteMany of an unknown task
    text = (tmp_path / "audit").read_text() + str([one for one in logged if one["event"] in ("audit", "login failed")])
    assert not [secret for secret in (SECRET, PASSWORD, *[one.split(".")[0] for one in tokens]) if secret in text]


def post(address: str, path: str, body: str | None, **headers: str) -> tuple[int, str]:
    """Return the status and the first line, since a stream may not end."""
    with closing(HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return response.status, (response.read() if body is None else response.readline()).decode()


@pytest.mark.slow
def test_every_route_is_recorded_when_allowed_and_when_denied(tmp_path: Path) -> None:
    (tmp_path / "policy").write_text("rules: [{}]")
    peer = f"http://127.0.0.1:{free_ports(1)[0]}"
    settings = {"audit_log": str(tmp_path / "audit"), "audit_policy_file": str(tmp_path / "policy")}
    with Member(bcrypt_cost="4", listen_peer_urls=peer, **settings) as member, SyncClient(member.address) as client:
        client.auth.user_add("root", SECRET)
        client.auth.role_add("root")
        client.auth.user_grant_role("root", "root")
        client.auth.enable()
        post(member.address, "/v3/auth/authenticate", json.dumps({"name": SECRET, "password": "root"}))
        login = post(member.address, "/v3/auth/authenticate", json.dumps({"name": "root", "password": SECRET}))
        token = json.loads(login[1])["token"]
        for path, route in sorted(ROUTES.items(), key=lambda one: one[1].method.endswith("AuthDisable")):
            request = route.request()
            if route.client_streaming or not route.method.startswith(("/etcdserverpb.Cluster", "/v3")):
                filled(request, depth=1)
            body = '{"create_request": {"key": "aw=="}}' if path == "/v3/watch" else MessageToJson(request)
            for user in ("bad", "root"):
                headers = {"Authorization": token if user == "root" else SECRET, "X-Forwarded-For": f"{user} {path}"}
                post(
                    member.address, path, body, **headers, **{"Grpc-Timeout": "1S" if "/v3el" in route.method else "9S"}
                )
        with WebSocket("127.0.0.1", int(member.address.partition(":")[2]), "/v3/watch") as socket:
            socket.send('{"create_request": {"key": "d3M="}}')
            socket.receive()
        pages = ("/ui/", "/health", "/version", "/metrics")
        assert "kvstore_audit_events_dropped_total 0" in [post(member.address, page, None) for page in pages][-1][1]
        post(member.address, "/v3/kv/put", "{}", Origin="http://elsewhere")
        asyncio.run(join(peer))
    found = events(tmp_path / "audit")
    seen = {(one.get("forwarded_for"), one["action"]): one for one in found}
    for path, route in ROUTES.items():
        assert seen[f"root {path}", route.method[1:]]["outcome"] != "denied" or "authenticate" in path, path
        refused = seen[f"bad {path}", route.method[1:]]
        assert refused["address"].startswith("127.0.0.1:")
        if methods.METHODS[route.method] not in methods.WITHOUT_TOKEN:  # a malformed request is refused first
            assert refused["outcome"] == "denied" or refused["code"] == "INVALID_ARGUMENT", path
    assert {"create_request": {"key": "ws"}} in [one.get("request") for one in found]
    http = [(one["request"]["path"], one["outcome"]) for one in found if one["action"] == "HTTP"]
    assert http == [*[(page, "ok") for page in pages], ("/v3/kv/put", "denied")]
    joined = seen[None, "kvstore.v1.Leader/Join"]
    assert (joined["outcome"], joined["request"]["name"], joined["address"][:10]) == ("failed", "new", "127.0.0.1:")
    assert (found[0]["action"], found[-1]["action"]) == ("AuditStart", "AuditStop")
    assert SECRET not in (tmp_path / "audit").read_text()
    assert token not in (tmp_path / "audit").read_text()


async def join(peer: str) -> None:
    channel = make_channel(peer)
    with suppress(grpc.aio.AioRpcError):
        request = JoinRequest(name="new", token=SECRET, ticket=SECRET).SerializeToString()
        await channel.unary_unary("/kvstore.v1.Leader/Join", None, None)(request)
    await channel.close()


async def test_keys_stay_text_and_outcomes_are_true(tmp_path: Path) -> None:
    odd = 'a\n"\x1b\\'
    async with audited(tmp_path, AuditSettings(tmp_path / "audit")) as proofs:
        kv = KVStub(proofs.channel)
        retry = (("idempotency-key", "once"),)
        for key in (odd.encode(), (odd + "é").encode(), b"\xff\n"):
            await kv.Put(pb.PutRequest(key=key, value=b"v"), metadata=retry if key.isascii() else ())
        await kv.Range(pb.RangeRequest(key=b"k"))
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"k"))
        for version in (0, 7):
            await kv.Txn(pb.TxnRequest(compare=[pb.Compare(key=b"k", version=version)], success=[put]))
        await kv.Txn(pb.TxnRequest(compare=[pb.Compare(key=b"only read")]))
        proofs._server.write_error = errors.TIMEOUT
        with pytest.raises(grpc.aio.AioRpcError):
            await kv.Put(pb.PutRequest(key=b"timed out"))
        proofs._server.propose = (proposed := list[Any]()).extend
        call = asyncio.ensure_future(kv.Put(pb.PutRequest(key=b"no response")))
        await until(lambda: proposed)
        call.cancel()
    plain, other, binary, *txns, timed_out, unanswered = events(tmp_path / "audit")
    assert (plain["request"], other["request"]) == ({"key": odd}, {"key": odd + "é"})
    assert (plain.pop("idempotency_key"), plain["revision"] + 1) == ("once", other["revision"])
    assert list(plain) == list(other)  # a plain put takes a shortcut
    assert binary["request"] == {"key_base64": "/wo="}
    assert [one["succeeded"] for one in txns] == [True, False]
    assert (timed_out["outcome"], unanswered["outcome"]) == ("unknown", "unknown")


async def test_policy_cannot_be_escaped_by_a_wide_range_or_a_long_request(tmp_path: Path) -> None:
    rules = (AuditRule(prefixes=(b"s/noise/",), log=False), AuditRule(("read",), prefixes=(b"s/",)))
    async with audited(tmp_path, AuditSettings(tmp_path / "audit", rules)) as proofs:
        kv = KVStub(proofs.channel)
        for key, end in ((b"s/1", b""), (b"t", b""), (b"s/noise/", b"s/noise0"), (b"s/noise/", b"t"), (b"a", b"\0")):
            await kv.Range(pb.RangeRequest(key=key, range_end=end))
        await kv.Put(pb.PutRequest(key=b"s/2"))
        await kv.Put(pb.PutRequest(key=b"s/3", prev_kv=True))
        with pytest.raises(grpc.aio.AioRpcError):
            await kv.Txn(pb.TxnRequest(compare=[pb.Compare(key=b"t")] * (MESSAGES_MAX + 1)))
    *found, long = events(tmp_path / "audit")
    assert [one["request"]["key"] for one in found] == ["s/1", "s/noise/", "a", "s/3"]
    assert long["truncated"]


async def test_read_policy_covers_writes_that_return_values(tmp_path: Path) -> None:
    rules = (AuditRule(("read",), prefixes=(b"s/", b"kvstore/topics/secret/", b"kvstore/tasks/secret")),)
    async with audited(tmp_path, AuditSettings(tmp_path / "audit", rules)) as proofs:
        tasks: Any = TasksStub(proofs.channel)
        for name, keys in {"key": {"key": b"s/1"}, "topic": {"pattern": "secret"}, "other": {"key": b"t"}}.items():
            for source in (keys, {}):  # the second request is a seek, which names no keys
                request = tasks_pb2.TaskSetSubscriptionRequest(subscription={"name": name, **source}, only_new=True)
                await tasks.SetSubscription(request)
        for queue in (*[SUBSCRIPTION_QUEUE + name for name in ("key", "topic", "other")], "secret", "other"):
            lease = await LeaseStub(proofs.channel).LeaseGrant(pb.LeaseGrantRequest(TTL=60))
            work = tasks.Work(iter([tasks_pb2.TaskWorkRequest(worker=lease.ID, queues=[queue])]))
            await anext(aiter(work))
            work.cancel()
        async with Client(proofs._server.url) as client:
            await client.increment("s/counter")
            await client.tasks.submit([Task(id=queue, queue=queue) for queue in ("secret", "other")])
        for id_ in ("secret", "other"):
            await tasks.Get(tasks_pb2.TaskGetRequest(id=id_))
    found = events(tmp_path / "audit")
    actions = [one["action"].partition("/")[2] for one in found]
    assert actions == [*["SetSubscription"] * 4, *["Work"] * 3, "Increment", "Get"]
    assert found[2]["request"]["subscription"]["pattern"] == "secret"
    assert found[4]["request"]["subscriptions"] == [{"name": "key", "key": "s/1"}]
    assert found[5]["request"]["subscriptions"][0]["pattern"] == "secret"


async def test_write_policy_covers_the_revocation_of_a_lease(tmp_path: Path) -> None:
    settings = AuditSettings(tmp_path / "audit", (AuditRule(("write",), prefixes=(b"s/",)),))
    async with audited(tmp_path, settings) as proofs, Client(proofs._server.url) as client:
        lease = await client.lease_grant(60)
        await client.put("s/1", "", lease=lease.id)
        await client.lease_revoke(lease.id)
    assert [one["action"].partition("/")[2] for one in events(tmp_path / "audit")] == ["Put", "LeaseRevoke"]


async def test_event_of_a_task_names_its_queue(tmp_path: Path) -> None:
    rules = (AuditRule(("write",), prefixes=(b"kvstore/tasks/mail",)),)
    async with audited(tmp_path, AuditSettings(tmp_path / "audit", rules)) as proofs:
        tasks: Any = TasksStub(proofs.channel)
        await tasks.Submit(tasks_pb2.TaskSubmitRequest(tasks=[Task(id="t", queue="mail")]))
        await tasks.Retry(tasks_pb2.TaskRetryRequest(id="t"))
        for dismiss in (False, True):
            await tasks.Cancel(tasks_pb2.TaskCancelRequest(id="t", dismiss=dismiss))
    assert [one["request"].get("queue") for one in events(tmp_path / "audit")[1:]] == ["mail"] * 3


async def test_rule_for_a_prefix_covers_appends_without_their_events(tmp_path: Path) -> None:
    rules = (AuditRule(("write",), prefixes=(b"accounts/",)),)
    async with audited(tmp_path, AuditSettings(tmp_path / "audit", rules)) as proofs:
        for stream in (b"accounts", b"other"):
            append = {"request_append": {"stream": stream, "events": [b"secret"]}}
            await KeysStub(proofs.channel).Txn(keys_pb2.KeysTxnRequest(success=[append]))
    [event] = events(tmp_path / "audit")
    assert event["request"] == {"success": [{"request_append": {"stream": "accounts"}}]}


async def test_rule_for_a_queue_covers_attempts_and_signals(tmp_path: Path) -> None:
    rules = (AuditRule(("write",), prefixes=(b"kvstore/tasks/mail",)),)
    async with audited(tmp_path, AuditSettings(tmp_path / "audit", rules)) as proofs:
        tasks: Any = TasksStub(proofs.channel)
        for queue in ("mail", "other"):
            await tasks.Submit(tasks_pb2.TaskSubmitRequest(tasks=[Task(id=queue, queue=queue)]))
            attempt = {"id": queue, "token": 1}
            signal = {"request_signal": {"id": queue, "name": "go"}}
            for method, request in (
                (tasks.Complete, tasks_pb2.TaskCompleteRequest(**attempt)),
                (tasks.Fail, tasks_pb2.TaskFailRequest(**attempt)),
                (tasks.CompleteMany, tasks_pb2.TaskCompleteManyRequest(attempts=[{"id": "x", "token": 1}, attempt])),
                (KeysStub(proofs.channel).Txn, keys_pb2.KeysTxnRequest(success=[signal])),
            ):
                with suppress(grpc.aio.AioRpcError):
                    await method(request)
    found = events(tmp_path / "audit")
    assert [one["action"].partition("/")[2] for one in found] == ["Submit", "Complete", "Fail", "CompleteMany", "Txn"]
    assert all('"queue": "mail"' in json.dumps(one) for one in found)


@pytest.mark.parametrize(
    ("message", "covered", "other"),
    [
        (tasks_pb2.TaskSetQueueRequest(name="mail", paused=True), "tasks/mail", "tasks/other"),
        (tasks_pb2.TaskQueuesRequest(names=["mail"]), "tasks/mail", "tasks/other"),
        (tasks_pb2.TaskQueuesRequest(), "tasks/mail", "topics/"),
        (tasks_pb2.TaskNamesRequest(), "tasks/mail", "topics/"),
        (tasks_pb2.TaskSchedulesRequest(), "tasks/mail", "topics/"),
        (tasks_pb2.TaskDeleteScheduleRequest(name="nightly"), "tasks/mail", "topics/"),
        (tasks_pb2.TaskSkipPrunedRequest(name="mail"), "subscriptions/mail", "subscriptions/other"),
        (tasks_pb2.TaskAddDeadLetterRequest(name="mail", key=b"k"), "subscriptions/mail", "subscriptions/other"),
        (tasks_pb2.TaskSubscriptionsRequest(), "subscriptions/mail", "tasks/"),
        (keys_pb2.TopicsRequest(), "topics/orders/", "tasks/"),
        (pb.LeaseTimeToLiveRequest(ID=1, keys=True), "topics/orders/", None),
    ],
)
def test_rule_with_a_prefix_covers_requests_without_its_key(message: Any, covered: str, other: str | None) -> None:
    ranges = Description(type(message), message.SerializeToString(), "write").accesses
    for prefix in filter(None, (covered, other)):
        rule = AuditRule(prefixes=(f"kvstore/{prefix}".encode(),))
        assert any(rule.matches(kind, "", low, high) for kind, low, high in ranges) == (prefix == covered)


async def test_refused_token_names_its_user_and_expiry_of_a_stream_is_no_denial(tmp_path: Path) -> None:
    signer = Signer("https://127.0.0.1:1")
    user = f"oidc:{SUBJECT}"
    auth = AuthSettings(bcrypt_cost=4, oidc=OidcOptions(signer.url, ("kvstore",)))
    async with audited(tmp_path, AuditSettings(tmp_path / "audit"), auth=auth) as proofs:
        server = proofs._server
        leases = LeaseStub(proofs.channel)
        server.auth._issuers.by_url[signer.url].tokens.use_keys(signer.key_set())
        await rbac.set_up(proofs.as_root, PASSWORD)
        token = (("authorization", "bearer " + signer.token(nbf=0, exp=2000)),)
        with pytest.raises(grpc.aio.AioRpcError, match="there is no user"):
            await leases.LeaseGrant(pb.LeaseGrantRequest(TTL=60), metadata=token)
        await proofs.as_root(rbac.AUTH, "UserAdd", pb.AuthUserAddRequest(name=user, options={"no_password": True}))
        renewal = pb.LeaseKeepAliveRequest(ID=1)
        stream = leases.LeaseKeepAlive(metadata=token)
        await stream.write(renewal)
        await stream.read()
        server.clock = 3000
        await stream.write(renewal)
        with pytest.raises(grpc.aio.AioRpcError, match="it has expired"):
            await stream.read()
        with pytest.raises(grpc.aio.AioRpcError, match="it has expired"):
            await anext(aiter(leases.LeaseKeepAlive(iter([renewal]), metadata=token)))
    found = events(tmp_path / "audit")
    unknown, expired = [one for one in found if (one["kind"], one["outcome"]) == ("write", "denied")]
    assert (unknown["user"], expired["user"]) == (user, user)
    assert "there is no user" in unknown["error"]


def test_refusing_member_is_not_ready_but_lets_root_log_in(tmp_path: Path, logged: list[Any]) -> None:
    (path := tmp_path / "audit").symlink_to("/dev/full")
    with Member(bcrypt_cost="4", audit_log=str(path), audit_log_on_failure="refuse") as member:
        wait_for(lambda: post(member.address, "/readyz/audit_log", None)[0] == 503)
        assert [post(member.address, page, None)[0] for page in ("/readyz", "/livez")] == [503, 200]
        with SyncClient(member.address) as client:
            client.auth.user_add("root", SECRET)
            client.auth.role_add("root")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()
        with SyncClient(f"kvstore://root:{SECRET}@{member.address}") as client:
            client.auth.role_add("other")
        wait_for(lambda: [one for one in logged if one.get("kind") == "login" and one["user"] == "root"])
        path.unlink()
        wait_for(lambda: post(member.address, "/readyz", None)[0] == 200)


@pytest.fixture
def small_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_module, "BUFFER_BYTES", 1000)


def test_blocked_pipe_drops_events_and_reports_their_number(tmp_path: Path, small_buffer: None) -> None:
    os.mkfifo(tmp_path / "pipe")
    stream = AuditStream(AuditSettings(tmp_path / "pipe"), "m1")
    with open(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        stream.add(["{}"] * 100_000)  # more than the pipe holds
        stream.add(["{}"] * 7)
        assert (stream.is_failing, stream.dropped) == (True, 7)
        wait_for(lambda: (reader.read(), stream.written == 100_000)[1], interval=0.001)
        reader.read()
        stream.add([])
        stream.close()
        assert json.loads(reader.read())["count"] == 7


async def test_requests_are_refused_until_the_stream_can_be_written(tmp_path: Path) -> None:
    (path := tmp_path / "audit").symlink_to("/dev/full")
    async with audited(tmp_path, AuditSettings(path, refuses=True)) as proofs:
        kv = KVStub(proofs.channel)
        stream = record.STREAM.get()
        assert stream is not None
        await kv.Put(pb.PutRequest(key=b"before"))
        await until(lambda: stream.is_failing)
        with pytest.raises(grpc.aio.AioRpcError, match="cannot write its audit log"):
            await kv.Put(pb.PutRequest(key=b"refused"))
        assert not (await kv.Range(pb.RangeRequest(key=b"refused"))).kvs  # the policy has no reads
        path.unlink()  # as log rotation does
        await until(lambda: not stream.is_failing)
        await kv.Put(pb.PutRequest(key=b"after"))
    assert [one["request"]["key"] for one in events(path)] == ["before", "after"]
    assert (stream.dropped, stream.refused) == (0, 1)


@pytest.fixture
def logged(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Any]]:
    with capture_logs() as entries:
        monkeypatch.setattr(record, "log", structlog.get_logger())  # the module's logger may be cached
        yield entries


def test_the_start_after_a_crash_records_a_gap_even_in_a_rotated_file(tmp_path: Path) -> None:
    with Member(tmp_path / "stopped", audit_log=str(tmp_path / "rotated")):
        marker = shutil.copy(tmp_path / "stopped" / record.OPEN_FILE, tmp_path)
    for has_crashed in (False, True):
        if has_crashed:
            shutil.copy(marker, tmp_path / "stopped")
        with Member(tmp_path / "stopped", audit_log=str(tmp_path / "audit")):
            pass
        assert [one["action"] for one in events(tmp_path / "audit")].count("AuditGap") == has_crashed


def test_backup_and_restore_are_logged_without_the_stream(tmp_path: Path, logged: list[Any]) -> None:
    (tmp_path / "backups").mkdir()
    with Member(tmp_path / "old", backup_dir=str(tmp_path / "backups")) as member, SyncClient(member.address) as client:
        client.put("key", SECRET)
        client.tasks.submit([Task(queue="other", payload=BACKUP_QUEUE.encode())])
        client.tasks.submit([Task(name="backup", queue=BACKUP_QUEUE, id="nightly")])
        wait_for(lambda: any(one.get("action") == "BackupJob" for one in logged))
    arguments = ["restore", f"--from={tmp_path}/old", f"--data-dir={tmp_path}/new", "--name=embedded"]
    mask = os.umask(0o077)
    try:
        assert (
            CliRunner().invoke(app, [*arguments, "--initial-advertise-peer-urls=http://127.0.0.1:2380"]).exit_code == 0
        )
    finally:
        os.umask(mask)
    for _ in range(2):
        with Member(tmp_path / "new"):
            pass
    submit, job, restore = [one for one in logged if one["event"] == "audit"]
    assert (submit["request"]["tasks"][0]["id"], job["request"]["id"], job["outcome"]) == ("nightly", "nightly", "ok")
    assert (restore["action"], restore["request"]["from"]) == ("Restore", f"{tmp_path}/old")
    assert restore["os_user"]


@pytest.mark.parametrize(
    ("policy", "error"),
    [
        ("rule: []", "a list named `rules`"),
        ("rules: [{}, {prefix: a}]", "rule 2 must be a mapping"),
        ("rules: [{kinds: [reads]}]", "'reads' is not a kind"),
        ("rules: [{prefixes: a/}]", "prefixes must be a list"),
        ("rules: [{log: never}]", "true or false"),
    ],
)
def test_invalid_policy_is_refused(tmp_path: Path, policy: str, error: str) -> None:
    (tmp_path / "policy").write_text(policy)
    with pytest.raises(SettingsError, match=error):
        resolve({"audit-log": "-", "audit-policy-file": str(tmp_path / "policy")}, {})
