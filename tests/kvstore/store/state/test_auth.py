"""Tests authorization during apply: it uses the state at the request's log position, and is equal on all members."""

from base64 import b64encode
from pathlib import Path
from random import Random
from typing import Any

import pytest
from google.protobuf.message import Message

from kvstore import errors
from kvstore.auth.changes import TokenChange
from kvstore.auth.table import AuthTable
from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.command_pb2 import Authenticate, FeatureLevel, LeaseRevoke, Request, UserAdd, UserDelete
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.state import applier as applier_module
from kvstore.store.state import auth
from kvstore.store.state.applier import Applier, Result
from kvstore.store.state.command import encode_batch, encode_request
from kvstore.store.state.mvcc import deletes
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.leases import LeaseOverlay
from tests.kvstore.store.state.auth_support import HASHED, READWRITE, op_of, permission, setup
from tests.kvstore.store.state.support import MEMBER, Entry, State, state_hash


class Members:
    """A store that applies requests on behalf of different users."""

    def __init__(self, path: Path) -> None:
        self.state = State(path)
        self.tokens: list[TokenChange] = []
        self.state.applier = Applier(
            self.state.store, Tasks(self.state.store), MEMBER, 1, self.state.sinks, token_sink=self.tokens.extend
        )

    @property
    def table(self) -> AuthTable:
        return self.state.store.auth

    async def ask(self, *requests: Message, user: str = "", revision: int | None = None) -> list[Result]:
        """Apply the requests in one entry. `revision` is the caller's auth revision, by default the newest."""
        state = self.state
        wrapped = []
        for request in requests:
            state.sequence += 1
            at = self.table.revision if revision is None else revision
            wrapped.append(
                encode_request(op_of(request), request.SerializeToString(), MEMBER, 1, state.sequence, user, at)
            )
        index = state.store.applied_index + 1
        await state.feed([Entry(index, encode_batch(1000 + index, wrapped))])
        first = state.sequence - len(requests) + 1
        return [state.sinks.answers[first + at] for at in range(len(requests))]

    async def must(self, *requests: Message, user: str = "") -> None:
        for result in await self.ask(*requests, user=user):
            assert not isinstance(result, KvError), result

    async def refused(self, request: Message, user: str, revision: int | None = None) -> KvError | None:
        [result] = await self.ask(request, user=user, revision=revision)
        return result if isinstance(result, KvError) else None


@pytest.fixture
async def members(tmp_path: Path) -> Any:
    found = Members(tmp_path / "state")
    await found.must(*setup())
    assert found.table.enabled
    yield found
    found.state.close()


def test_every_request_type_has_an_authorization_rule() -> None:
    """A request type without a rule would be refused."""
    assert {field.name for field in Request.DESCRIPTOR.oneofs[0].fields} == set(auth._RULES)


async def test_request_type_without_an_authorization_rule_is_refused(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(auth._RULES, "compaction")
    assert await members.refused(pb.CompactionRequest(revision=1), "root") == errors.PERMISSION_DENIED


async def test_auth_enable_applies_to_the_next_request_in_the_same_entry(tmp_path: Path) -> None:
    members = Members(tmp_path / "state")
    put = pb.PutRequest(key=b"k", value=b"v")
    results = await members.ask(put, *setup(), put, put, revision=0)
    assert not isinstance(results[0], KvError)
    assert results[-2:] == [errors.USER_EMPTY, errors.USER_EMPTY]
    results = await members.ask(put, pb.AuthDisableRequest(), put, user="root")
    assert [isinstance(one, KvError) for one in results] == [False, False, False]
    members.state.close()


async def test_write_needs_a_permitted_user_and_the_current_auth_revision(members: Members) -> None:
    put = pb.PutRequest(key=b"b")
    revision = members.table.revision
    assert await members.refused(put, "ann") is None
    assert await members.refused(put, "") == errors.USER_EMPTY
    assert await members.refused(put, "ann", 0) == errors.USER_EMPTY
    assert await members.refused(put, "ann", revision - 1) == errors.AUTH_OLD_REVISION
    assert await members.refused(put, "nobody") == errors.PERMISSION_DENIED
    assert await members.refused(put, "bob") == errors.PERMISSION_DENIED
    assert await members.refused(put, "root", revision - 1) == errors.AUTH_OLD_REVISION
    # As in etcd, administrative requests do not need the newest auth revision.
    assert await members.refused(pb.AuthRoleAddRequest(name="x"), "root", 1) is None


async def test_permission_revoked_after_the_rpc_check_is_enforced_during_apply(members: Members) -> None:
    """The RPC server of a lagging member accepts the request, but apply refuses it."""
    revision = members.table.revision
    await members.must(pb.AuthUserRevokeRoleRequest(name="ann", role="web"), user="root")
    assert await members.refused(pb.PutRequest(key=b"b"), "ann", revision) == errors.AUTH_OLD_REVISION
    assert await members.refused(pb.PutRequest(key=b"b"), "ann") == errors.PERMISSION_DENIED


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_lease_permission_check_reads_one_key_per_permitted_range(members, monkeypatch, is_deleted) -> None:
    await members.must(pb.LeaseGrantRequest(ID=7, TTL=100), permission("web", b"p", b"q"), user="root")
    keys = [b"%b%d" % (prefix, number) for prefix in (b"b", b"p") for number in range(500)]
    await members.must(*[pb.PutRequest(key=key, lease=7) for key in keys], user="root")
    read = []
    if is_deleted:  # after a big delete, the lease still lists the keys until they are swept
        monkeypatch.setattr(deletes, "BIG_DELETE", 100)
        await members.must(pb.DeleteRangeRequest(key=b"b0", range_end=b"q"), user="root")
    listed = LeaseOverlay.keys
    monkeypatch.setattr(LeaseOverlay, "keys", lambda *where: (read.append(key) or key for key in listed(*where)))
    assert await members.refused(pb.PutRequest(key=b"c", lease=7), "ann") is None
    assert len(read) == 2
    await members.must(pb.PutRequest(key=b"n", lease=7), user="root")  # the first key beyond ann's range [a, n)
    assert await members.refused(pb.PutRequest(key=b"c", lease=7), "ann") == errors.PERMISSION_DENIED


async def test_using_a_lease_needs_permission_for_all_of_its_keys(members: Members) -> None:
    """CVE-2026-44283: attaching a key to a lease or revoking the lease affects its other keys, also in nested txns."""
    await members.must(pb.LeaseGrantRequest(ID=7, TTL=100), user="ann")
    await members.must(pb.PutRequest(key=b"z", lease=7), user="root")
    put = pb.PutRequest(key=b"b", lease=7)
    op = pb.RequestOp(request_put=put)
    nested = pb.TxnRequest(failure=[pb.RequestOp(request_txn=pb.TxnRequest(success=[op]))])
    for request in (put, pb.TxnRequest(success=[op]), nested, pb.LeaseRevokeRequest(ID=7)):
        assert await members.refused(request, "ann") == errors.PERMISSION_DENIED, request
    # The key is no longer attached to the lease, so it does not count.
    await members.must(pb.LeaseGrantRequest(ID=8, TTL=100), pb.PutRequest(key=b"z", lease=8), user="root")
    assert await members.refused(pb.LeaseRevokeRequest(ID=8), "ann") == errors.PERMISSION_DENIED
    await members.must(pb.PutRequest(key=b"z"), user="root")
    assert await members.refused(pb.LeaseRevokeRequest(ID=8), "ann") is None


async def test_lease_revocation_by_the_leader_needs_no_user(members: Members) -> None:
    await members.must(pb.LeaseGrantRequest(ID=7, TTL=100), pb.PutRequest(key=b"z", lease=7), user="root")
    await members.must(LeaseRevoke(ids=[7], term=1))
    assert members.state.store.get_latest(b"z") is None


async def test_own_password_needs_the_feature_level_and_yields_to_a_reset(members: Members) -> None:
    own = pb.AuthUserChangePasswordRequest(name="ann", hashedPassword=HASHED)
    assert await members.refused(own, "ann") == errors.PERMISSION_DENIED
    await members.must(FeatureLevel(level=levels.TASK_INDEX))
    checked_at = members.table.revision
    await members.must(own, user="root")
    assert await members.refused(own, "ann", checked_at) == errors.AUTH_OLD_REVISION
    assert await members.refused(pb.AuthUserChangePasswordRequest(name="root"), "ann") == errors.PERMISSION_DENIED
    assert await members.refused(own, "ann") is None


async def test_login_is_refused_if_the_auth_revision_changed_since_the_password_check(members: Members) -> None:
    """S-63: the password may change while it is being checked."""
    revision = members.table.revision
    login = Authenticate(user="ann", token=b"t")
    await members.must(
        pb.AuthUserChangePasswordRequest(name="ann", hashedPassword=b64encode(b"other").decode()), user="root"
    )
    assert await members.refused(login, "", revision) == errors.AUTH_OLD_REVISION
    assert members.tokens == [TokenChange("ann")]
    assert await members.refused(login, "", members.table.revision) is None
    assert members.tokens[1:] == [TokenChange("ann", b"t", members.state.store.last_entry_time)]
    assert await members.refused(Authenticate(user="nobody"), "", members.table.revision) == errors.AUTH_FAILED
    await members.must(pb.AuthDisableRequest(), user="root")
    assert await members.refused(login, "", members.table.revision) == errors.AUTH_NOT_ENABLED


async def test_users_survive_a_restart_and_do_not_affect_hash_kv(tmp_path: Path) -> None:
    """S-61: a restart finds the same users, and the hash of the keys does not include them."""
    members = Members(tmp_path / "state")
    with members.state.store.view() as view:
        before = await hash_kv(view, 0)
    await members.must(*setup())
    with members.state.store.view() as view:
        assert await hash_kv(view, 0) == before
    table = members.table
    await members.state.store.flush()
    members.state.close()
    again = Members(tmp_path / "state")
    again.state.sequence = 100
    assert (again.table.enabled, again.table.revision) == (True, table.revision)
    assert again.table.users == table.users
    assert again.table.roles == table.roles
    assert await again.refused(pb.PutRequest(key=b"b"), "ann") is None
    assert await again.refused(pb.PutRequest(key=b"z"), "ann") == errors.PERMISSION_DENIED
    again.state.close()


# -- determinism -------------------------------------------------------------------------------------

USERS = ["root", "ann", "bob", ""]
ROLES = ["web", "ops", "root"]
KEYS = [b"a", b"b", b"c", b"d"]


def a_request(rng: Random) -> Message:
    user = rng.choice(USERS[:3])
    role = rng.choice(ROLES)
    key = rng.choice(KEYS)
    put = pb.PutRequest(
        key=key, value=b"%d" % rng.randrange(9), lease=rng.choice([0, 0, 7]), prev_kv=rng.random() < 0.3
    )
    end = rng.choice([b"", b"\0", b"c", b"e"])
    ops = [
        pb.RequestOp(request_put=put),
        pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=end)),
        pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=end)),
    ]
    nested = pb.RequestOp(request_txn=pb.TxnRequest(success=[rng.choice(ops)], failure=[rng.choice(ops)]))
    compare = pb.Compare(key=key, target=pb.Compare.VERSION, result=pb.Compare.GREATER)
    return rng.choice(
        [
            *[pb.PutRequest(key=key, value=b"v"), put] * 4,
            pb.DeleteRangeRequest(key=key, range_end=end),
            *[pb.TxnRequest(compare=[compare], success=[rng.choice(ops)], failure=[nested])] * 3,
            pb.LeaseGrantRequest(ID=7, TTL=100),
            pb.LeaseRevokeRequest(ID=7),
            pb.AuthUserAddRequest(name=user, hashedPassword=HASHED),
            pb.AuthUserDeleteRequest(name=user),
            pb.AuthUserGrantRoleRequest(user=user, role=role),
            pb.AuthUserRevokeRoleRequest(name=user, role=role),
            pb.AuthRoleAddRequest(name=role),
            pb.AuthRoleDeleteRequest(role=role),
            permission(role, key, end, rng.choice([Permission.READ, Permission.WRITE, READWRITE])),
            pb.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end),
            pb.AuthUserChangePasswordRequest(name=user, hashedPassword=HASHED),
            Authenticate(user=user, token=b"t%d" % rng.randrange(99)),
            rng.choice([pb.AuthEnableRequest(), pb.AuthDisableRequest()]),
        ]
    )


def make_entries(rng: Random, count: int) -> list[Entry]:
    first = setup()
    head = [
        encode_request(op_of(one), one.SerializeToString(), MEMBER, 1, at, "root", 10**6)
        for at, one in enumerate(first, 1)
    ]
    entries = [Entry(1, encode_batch(1000, head))]
    sequence = len(first)
    revision = 10
    for index in range(2, count + 2):
        wrapped = []
        for _ in range(rng.choice([1, 2, 8])):
            sequence += 1
            # Use mostly root and a recent revision, or nearly every request would be refused.
            user = rng.choice(["root", "root", *USERS])
            at = rng.choice([0, 5, revision, 10**6, 10**6])
            request = a_request(rng)
            wrapped.append(encode_request(op_of(request), request.SerializeToString(), MEMBER, 1, sequence, user, at))
            revision += rng.random() < 0.3
        entries.append(Entry(index, encode_batch(1000 + index, wrapped)))
    return entries


@pytest.mark.parametrize("seed", range(4))
async def test_members_agree_at_every_index(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The state is the same however the entries are grouped, and with a restart in between."""
    entries = make_entries(Random(seed), 80)
    outcomes = []
    for which, size in enumerate((1, 7, 1000)):
        monkeypatch.setattr(applier_module, "GROUP_BYTES", [1, 2000, 1 << 30][which])
        path = tmp_path / str(which)
        state = State(path)
        hashes = {}
        answers = {}
        at = 0
        restarted = which != 1
        while at < len(entries):
            await state.feed(entries[at : at + size])
            at = min(at + size, len(entries))
            hashes[at] = state_hash(state.store)
            answers.update(state.sinks.answers)
            if at > len(entries) // 2 and not restarted:
                restarted = True
                await state.store.flush()
                state.close()
                state = State(path)
        state.close()
        outcomes.append((hashes, answers))
    (hashes, answers), *others = outcomes
    for other_hashes, other_answers in others:
        assert other_answers == answers
        assert {at: hashes[at] for at in other_hashes} == other_hashes
    kinds = {str(one) if isinstance(one, KvError) else "done" for one in answers.values()}
    assert {"done", "etcdserver: permission denied", "etcdserver: revision of auth store is old"} <= kinds, kinds


@pytest.mark.parametrize("level", [levels.DELETED_USERS - 1, levels.DELETED_USERS])
async def test_deleted_name_is_stored_only_from_its_level_on(tmp_path: Path, level: int) -> None:
    members = Members(tmp_path)
    add = UserAdd(name="ann", hashedPassword=HASHED, cluster_keys=[b"key"])
    await members.must(FeatureLevel(level=level), add, UserDelete(name="ann", cluster_keys=[b"key"]))
    [result] = await members.ask(add)
    assert (result is errors.USER_WAS_DELETED) == (level == levels.DELETED_USERS)
    members.state.close()
