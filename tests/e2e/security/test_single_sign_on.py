"""Real members that accept the tokens of an OpenID Connect issuer: a small local one, and Kubernetes' API server."""

import asyncio
import json
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import jwt
import pytest

from kvstore.client import Client, ClientError
from kvstore.client.errors import InvalidRequest, PermissionDenied, Unauthenticated
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import rpc_pb2_grpc
from kvstore.tasks import App, Worker
from tests.e2e.command_line import tool
from tests.e2e.security.users import ANN, ROOT, root, set_up
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member
from tests.support.issuer import SUBJECT, LocalIssuer
from tests.support.kubernetes_issuer import KubernetesIssuer
from tests.support.waiting import WAIT_SECONDS, until

MakeCluster = Callable[..., Cluster]
KVCTL = [str(Path(sys.executable).with_name("kvctl"))]
USER = f"oidc:{SUBJECT}"


def through_proxy(member: Member, token: str) -> str:
    """Read a key as the web UI does behind a proxy. Return "accepted" or the error."""
    headers = {"X-Forwarded-Access-Token": token, "Authorization": "Basic cHJveHk6"}
    request = urllib.request.Request(f"{member.client_url}/v3/kv/range", b'{"key": "YS8="}', headers)
    try:
        urllib.request.urlopen(request, timeout=WAIT_SECONDS).close()
    except urllib.error.HTTPError as error:
        return str(json.load(error)["message"])
    return "accepted"


def watch_until_closed(member: Member, token: str) -> str:
    """Watch with a client that never renews its token, and return why the watch ended."""
    create = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"a/quiet"))
    stub: Any = rpc_pb2_grpc.WatchStub(member.channel)
    try:
        responses = stub.Watch(iter([create]), metadata=[("token", token)], timeout=WAIT_SECONDS)
        return str(next(one for one in responses if one.canceled).cancel_reason)
    except grpc.RpcError as error:
        return str(error.details())


async def sign_in_with(issuer: LocalIssuer | KubernetesIssuer, make_cluster: MakeCluster, folder: Path) -> None:
    flags = [f"--oidc-issuer-url={issuer.url}", "--oidc-audience=kvstore", f"--oidc-ca-file={issuer.ca_file}"]
    flags += [f"--oidc-discovery-token-file={issuer.token_file}", "--oidc-header=X-Forwarded-Access-Token"]
    cluster = make_cluster(1, flags=[*flags, "--oidc-clock-skew=0s", "--log-level=debug"])
    cluster.start()
    member = cluster.members[0]
    file = folder / "token"
    used = []

    def write(token: str) -> str:
        used.append(token)
        (folder / "new").write_text(token + "\n")
        (folder / "new").replace(file)
        return token

    async def expect(what: str, token: str, outcome: str) -> None:
        used.append(token)
        found = await asyncio.to_thread(through_proxy, member, token)
        print(f"{what}: {found}")
        assert outcome in found

    await set_up(cluster)
    first = write(issuer.token())
    await expect("no such user", first, f"there is no user '{USER}'")
    async with root(cluster) as admin:
        await admin.auth.user_add(USER, "a local password")
        await expect("a user with a password", first, "--no-password")
        await admin.auth.user_delete(USER)
        added = tool("kvctl", "user", "add", USER, "--no-password", KVSTORE_URL=url_of_root(member))
        assert added.stdout == f"User {USER} created\n"
        await admin.auth.user_grant_role(USER, "own")
        await admin.auth.role_grant_permission("own", "readwrite", "kvstore/", prefix=True)

    await expect("sign-in", first, "accepted")
    await expect("expired", issuer.token(exp=int(time.time()) - 1), "it has expired")
    await expect("wrong audience", issuer.token("vault"), "its audience is not kvstore")
    await expect("wrong issuer", issuer.token(iss="https://127.0.0.1:1"), "its issuer is not")
    claims = jwt.decode(first, options={"verify_signature": False})
    await expect("unsigned", jwt.encode(claims, None, "none"), "it is not signed with")
    put = tool("kvctl", "put", "a/k", "v", KVCTL_ENDPOINTS=member.client_url, KVSTORE_TOKEN_FILE=str(file))
    print(f"kvctl put: {put.stdout.strip()}")
    assert put.stdout == "OK\n", put.stderr

    url = f"kvstore://{member.target}?token-file={file}"
    app = App(url)
    started = []
    may_finish = asyncio.Event()

    @app.task(name="slow")
    async def slow(number: int) -> int:
        started.append(number)
        await may_finish.wait()
        return number

    worker = Worker(app, ttl=60)
    working = asyncio.create_task(worker.run())
    async with (
        Client(url, timeout=WAIT_SECONDS) as client,
        client.session(60) as session,
        client.watch("a/", prefix=True) as watch,
        client.consume("group", topic="orders", ttl=60) as messages,
    ):
        with pytest.raises(PermissionDenied):
            await client.put("b/k", "v")
        handle = await app.submit(slow, 1)
        await until(lambda: started)

        old_stream = asyncio.create_task(asyncio.to_thread(watch_until_closed, member, first))
        await asyncio.to_thread(issuer.rotate)
        await expect("rotated key", write(issuer.token()), "accepted")
        await expect("withdrawn key", first, "its signing key is not among")
        ended = await old_stream
        assert "no longer valid" in ended or "is not among" in ended

        short = issuer.token(exp=int(time.time()) + 3)
        ended = await asyncio.to_thread(watch_until_closed, member, short)
        print(f"a stream that outlives its token: {ended}")
        assert "no longer valid" in ended or "it has expired" in ended

        # The file is replaced too late, so the worker cannot report its result at first.
        write(short)
        await until(lambda: app.client._pool.credentials.token == short)  # type: ignore[union-attr]
        may_finish.set()
        with pytest.raises(Unauthenticated, match="it has expired"):
            await app.client.put("a/k", "late")
        last = write(issuer.token())
        assert await handle.result() == 1
        assert await (await app.submit(slow, 2)).result() == 2
        await client.put("a/k", "after", lease=session.lease)
        await client.publish("orders", "a cat")
        assert (await anext(aiter(watch))).events[0].kv.value == b"after"
        assert (await anext(aiter(messages))).value == b"a cat"
        assert started == [1, 2]
        print("rotated token file: each task ran once; the watch, the consumer and the lease went on")
    worker.stop()
    await working
    await app.client.close()

    unseen = issuer.token(jti="never presented")
    issuer.stop()
    await expect("issuer down", unseen, "accepted")
    member.stop()
    cluster.start()
    await expect("issuer down, member restarted", last, "accepted")
    await expect("issuer down, unknown key", first, "keys cannot be fetched")
    log = member.log_path.read_text()
    assert "cannot refresh the keys of the OIDC issuer" in log
    secrets = [token.split(".")[1] for token in used] + [issuer.token_file.read_text().strip()]
    assert not [secret for secret in secrets if secret in log]

    write(short)
    async with Client(member.client_url, token_file=file) as client, client.watch("a/k") as watch:
        with pytest.raises(Unauthenticated, match="it has expired"):
            await anext(watch)


def url_of_root(member: Member) -> str:
    return f"kvstore://root:{ROOT}@{member.target}"


async def test_local_issuer(make_cluster: MakeCluster, certificates: Certificates, tmp_path: Path) -> None:
    issuer = LocalIssuer(tmp_path, certificates)
    try:
        await sign_in_with(issuer, make_cluster, tmp_path)
    finally:
        issuer.stop()


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.skipif(not shutil.which("kube-apiserver"), reason="run by `make evidence JOBS=extra-sign-on`")
async def test_kubernetes_issuer(make_cluster: MakeCluster, certificates: Certificates, tmp_path: Path) -> None:
    store = make_cluster(1)
    store.start()
    issuer = KubernetesIssuer(tmp_path, certificates, store.endpoints[0])
    try:
        issuer.rotate()
        await sign_in_with(issuer, make_cluster, tmp_path)
    finally:
        issuer.stop()


async def test_signing_key_rotates_and_users_change_their_password(make_cluster: MakeCluster, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("1" * 32)
    cluster = make_cluster(1, flags=[f"--auth-token=jwt,priv-key={secret},sign-method=HS256"])
    cluster.start()
    member = cluster.members[0]
    await set_up(cluster)

    def is_accepted(key: str) -> bool:
        token = jwt.encode({"username": "ann", "revision": 10**6, "exp": time.time() + 600}, jwt.Key.load(key, "HS256"))
        try:
            cluster.kv().Range(pb.RangeRequest(key=b"a/k"), metadata=[("token", token)], timeout=WAIT_SECONDS)
        except grpc.RpcError:
            return False
        return True

    async with Client(cluster.endpoints, user="ann", password=ANN) as ann:
        await ann.put("a/k", "1")
        secret.unlink()
        await until(lambda: "keeping the previous ones" in member.log())
        assert is_accepted("1" * 32)
        (tmp_path / "new").write_text("2" * 32)
        (tmp_path / "new").replace(secret)
        await until(lambda: is_accepted("2" * 32))
        assert not is_accepted("1" * 32)
        await ann.put("a/k", "2")

        for name, new, current, refusal in [
            ("ann", "stolen", "", PermissionDenied),
            ("ann", "stolen", "a guess", ClientError),
            ("root", "stolen", ANN, PermissionDenied),
            ("ann", "", ANN, InvalidRequest),
        ]:
            with pytest.raises(refusal):
                await ann.auth.user_change_password(name, new, current_password=current)
        await ann.auth.user_change_password("ann", "nächstes %41", current_password=ANN)
        await ann.auth.user_change_password("ann", "third", current_password="nächstes %41")
        await ann.put("a/k", "3")
    change = ["user", "passwd", "ann", "--interactive=false", f"--endpoints=kvstore://ann:third@{member.target}"]
    done = subprocess.run([*KVCTL, *change], input="fourth\n", capture_output=True, text=True, check=False)
    assert done.stdout == "Password updated\n", done.stderr
    assert ANN not in member.log()
