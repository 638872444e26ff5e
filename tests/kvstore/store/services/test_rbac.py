"""S-62: compares all RPCs and txn nestings, for all callers, with a model of permissions (rbac.py).

The same cells (pairs of a case and a caller) also run against a real etcd 3.5.1, except those that hit its known bugs
(KNOWN_HOLES). `make test` tries half of the cases against etcd, and `make test-all` tries all of them.
"""

import asyncio
import subprocess
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from kvstore.auth.jwt import JwtTokens
from kvstore.auth.methods import METHODS, WITHOUT_TOKEN
from kvstore.auth.settings import AuthSettings, JwtOptions
from kvstore.auth.table import Identity
from kvstore.errors import (
    PERMISSION_DENIED,
    STRANGER,
    KvError,
)
from kvstore.pb.rpc_pb2 import AuthDisableRequest
from kvstore.rpc import IMPLEMENTATIONS
from kvstore.store.access import callers as callers_module
from tests.compat.conformance.etcd import BIN, wait_healthy
from tests.kvstore.store.services import rbac
from tests.kvstore.store.services.member import RunningMember
from tests.kvstore.store.services.rbac import CALLERS, CASES, Caller, Case, Side, outcome
from tests.kvstore.store.services.rbac_calls import NOT_SERVED, PASSWORD, TTL, Proofs, Simple, _error, came_to
from tests.support.channels import make_channel
from tests.support.ports import free_ports
from tests.support.seed import share


class Jwt(Proofs):
    def __init__(self, channel: Any, server: Any, tokens: JwtTokens) -> None:
        super().__init__(channel)
        self._server = server
        self._tokens = tokens

    async def of(self, caller: Caller) -> tuple[tuple[str, str], ...] | None:
        revision = self._server.store.auth.revision
        now = self._server.clock
        if caller.proof == "expired":
            return (("token", self._tokens.issue(Identity(caller.user, revision), now - TTL)),)
        if caller.proof == "old":
            return (("token", self._tokens.issue(Identity(caller.user, revision - 1), now)),)
        if caller.proof == "good":
            return (("token", self._tokens.issue(Identity(caller.user, revision), now)),)
        return await super().of(caller)


async def walk(
    proofs: Proofs,
    cases: list[Case],
    callers: list[Caller] = CALLERS,
    left_out: Any = lambda case, caller: False,
) -> Counter[str]:
    """Run every pair of a case and a caller, and fail with a list of all outcomes that differ from the model."""
    await rbac.set_up(proofs.as_root, PASSWORD)
    side = Side(proofs.as_root)
    is_as_before = False
    logs_out = True
    cells: Counter[str] = Counter()
    wrong = []
    for case in cases:
        for caller in callers:
            if left_out(case, caller):
                continue
            if not is_as_before:
                await rbac.before_cell(side)
                if logs_out:
                    proofs.forget()
            metadata = await proofs.of(caller)
            if metadata is None:
                continue
            found = await came_to(case, metadata, side, proofs.channel)
            wanted = outcome(case, caller)
            if found == NOT_SERVED:
                cells["not served"] += 1
                continue
            is_as_before = found is not None or not case.changes
            logs_out = case.method.startswith("/etcdserverpb.Auth/")
            cells["refused" if wanted else "allowed"] += 1
            if found != wanted:
                wrong.append(f"{case.method} {case.name!r}, {caller.name}: {found}, not {wanted}")
    print(f"\nRBAC: {sum(cells.values())} cells, {dict(cells)}, {len(wrong)} wrong")
    assert not wrong, "\n".join(wrong)
    return cells


def test_every_rpc_method_has_a_case_in_the_model() -> None:
    assert {case.method for case in CASES} == {method for method in METHODS if "reflection" not in method}


async def test_every_served_method_declares_its_permissions(tmp_path: Path) -> None:
    """An undeclared method would be refused. Streams with many requests are authorized request by request."""
    member = RunningMember(tmp_path / "state")
    member.server.config.enable_grpc_reflection = True
    async with member:
        served = set(member.local._methods)
        assert served <= set(METHODS), served - set(METHODS)
        streams = {path for path, method in member.local._methods.items() if type(method).__name__ == "_Streams"}
        assert {METHODS[path] for path in streams} <= WITHOUT_TOKEN


@pytest.mark.parametrize("on", [False, True])
async def test_method_without_declared_permissions_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on: bool
) -> None:
    undeclared = ["/etcdserverpb.KV/DeleteRange", "/etcdserverpb.Watch/Watch", "/etcdserverpb.Maintenance/Status"]
    for method in undeclared:
        monkeypatch.delitem(METHODS, method)
    async with RunningMember(tmp_path / "state") as member:
        channel = make_channel(member.url)
        proofs = Simple(channel, member.server)
        if on:
            await rbac.set_up(proofs.as_root, PASSWORD)
        for case in [case for case in CASES if case.method in undeclared]:
            side = Side(proofs.as_root)
            metadata = (("token", proofs.root_token),) if on else ()
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await case.call(channel, metadata, side)
            assert _error(caught.value) == PERMISSION_DENIED, case.id
        await channel.close()


@pytest.fixture
async def channels() -> AsyncIterator[list[Any]]:
    made: list[Any] = []
    yield made
    for channel in made:
        await channel.close()


async def test_stranger_gets_only_the_open_methods_while_authentication_is_off(
    tmp_path: Path, channels: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    peers: list[str] = []  # only the first connection counts as local
    monkeypatch.setattr(callers_module, "is_local_peer", lambda peer: peers.append(peer) or peer == peers[0])
    async with RunningMember(tmp_path / "state", auth=AuthSettings(bcrypt_cost=4, refuses_strangers=True)) as member:
        channels += [make_channel(member.url), make_channel(member.url)]
        local, stranger = channels
        side = Side(Simple(local, member.server).as_root)
        await rbac.set_up(side.root, PASSWORD)
        await rbac.before_cell(side)
        await side.root(rbac.AUTH, "AuthDisable", AuthDisableRequest())

        served = []
        for case in [case for case in CASES if case.needs != rbac.OPEN and not case.nesting]:
            try:
                outcome_text = str(await case.call(stranger, (), side))
            except (grpc.aio.AioRpcError, KvError) as error:
                outcome_text = str(error)
            if STRANGER.message not in outcome_text:
                served.append(f"{case.id}: {outcome_text}")
        assert served == []


EXPIRED = {case.id for case in share(CASES, 40, "RBAC_SEED")}


def is_sample(case: Case, caller: Caller) -> bool:
    """Return whether a cell belongs to the quick run.

    Callers that differ only in their ranges are tried with only some of the nestings. Expiring one token expires all of
    them and makes every user log in again, so expired tokens are tried with only a sample of the cases.
    """
    if caller.proof == "expired" and case.id not in EXPIRED:
        return False
    if not case.nesting:
        return True
    return case.nesting in ("then", "not taken", "three deep") and caller.name not in ("halves", "one key", "from on")


@pytest.mark.long
@pytest.mark.parametrize("implementation", IMPLEMENTATIONS)
async def test_full_permission_matrix_matches_the_model(
    tmp_path: Path, channels: list[Any], implementation: str
) -> None:
    async with RunningMember(tmp_path / "state", implementation=implementation) as member:
        channels.append(make_channel(member.url))
        await walk(Simple(channels[0], member.server), CASES)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["simple", "jwt"])
@pytest.mark.timeout(400)
async def test_sampled_permission_matrix_matches_the_model(tmp_path: Path, channels: list[Any], kind: str) -> None:
    secret = tmp_path / "secret"
    secret.write_bytes(b"a secret that is long enough for an HMAC with SHA-256")
    options = JwtOptions("HS256", None, secret, TTL)
    settings = AuthSettings(bcrypt_cost=4, jwt=options if kind == "jwt" else None)
    async with RunningMember(tmp_path / "state", auth=settings) as member:
        channels.append(make_channel(member.url))
        if kind == "jwt":
            proofs: Proofs = Jwt(channels[0], member.server, JwtTokens(options))
            # One caller for each kind of token is enough, since the token type does not affect the range checks.
            callers = [caller for caller in CALLERS if caller.proof != "good" or caller.name in ("ann", "root")]
        else:
            proofs = Simple(channels[0], member.server)
            callers = CALLERS
        cells = await walk(proofs, CASES, callers, lambda case, caller: not is_sample(case, caller))
        assert cells["allowed"] > 300
        assert cells["refused"] > 1000


# Cells in which a real etcd 3.5.1 allows too much or responds differently. Later versions have fixed all of them.
KNOWN_HOLES = {
    "asks nobody for a token (CVE-2026-33413)": lambda case, caller: (
        not caller.user
        and case.needs not in (rbac.OPEN,)
        and (case.method.startswith(("/etcdserverpb.Lease", "/etcdserverpb.Cluster/MemberList", "/etcdserverpb.Maint")))
    ),
    "compacts, moves leaders, lists and renews leases for everybody": lambda case, caller: case.method.endswith(
        ("/Compact", "/MoveLeader", "/Downgrade", "/LeaseLeases", "/LeaseKeepAlive", "/LeaseTimeToLive", "/Alarm")
    ),
    "says permission denied in other words": lambda case, caller: case.method.startswith("/etcdserverpb.Maint"),
    "does not look into nested txns (CVE-2026-33343)": lambda case, caller: (
        case.method.endswith("/Txn")
        and any(word in case.name for word in ("then then", "else else", "three deep", "nested"))
    ),
    "does not look at prev_kv and leases in a txn (CVE-2026-44283)": lambda case, caller: (
        case.method.endswith("/Txn") and "Put" in case.name and any(word in case.name for word in ("prev_kv", "lease"))
    ),
    "takes a watch from a key on for one of the key (GHSA-xg4h-6gfc-h4m8)": lambda case, caller: (
        case.method.endswith("/Watch") and case.name in ("open end", "everything")
    ),
    "tells the status to root only": lambda case, caller: case.method.endswith("/AuthStatus"),
    "tells nobody's user to nobody": lambda case, caller: case.method.endswith("/UserGet") and case.name == "nobody",
    "has one text for every watch that is refused": lambda case, caller: (
        case.method.endswith("/Watch") and caller.proof != "good"
    ),
    "would have one more member": lambda case, caller: case.method.endswith("/MemberAdd"),
    "ends Observe without a word": lambda case, caller: case.method.endswith("/Observe"),
}


def not_etcds(case: Case) -> bool:
    """Return whether etcd 3.5.1 lacks the method, because it is newer or specific to kvstore."""
    return case.method.endswith(("/RangeStream", "/Health/List")) or "health" in case.method or "History" in case.method


@pytest.mark.slow
async def test_real_etcd_matches_the_permission_model(tmp_path: Path, channels: list[Any]) -> None:
    client, peer = free_ports(2)
    url = f"http://127.0.0.1:{client}"
    peer_url = f"http://127.0.0.1:{peer}"
    command = [
        *(str(BIN / "etcd"), f"--data-dir={tmp_path / 'etcd'}", f"--listen-client-urls={url}"),
        *(f"--advertise-client-urls={url}", f"--listen-peer-urls={peer_url}", "--log-level=fatal"),
        *(f"--initial-advertise-peer-urls={peer_url}", f"--initial-cluster=default={peer_url}"),
        *("--bcrypt-cost=4", "--unsafe-no-fsync"),
    ]
    process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        await asyncio.to_thread(wait_healthy, [url])
        channels.append(make_channel(url))
        cases = [case for case in CASES if not not_etcds(case)]
        cases = share(cases, len(cases) // 2, "RBAC_SEED")
        cells = await walk(
            Proofs(channels[0]),
            cases,
            left_out=lambda case, caller: any(hole(case, caller) for hole in KNOWN_HOLES.values()),
        )
        assert cells["allowed"] > 100
        assert cells["refused"] > 400
    finally:
        process.kill()
        process.wait()
