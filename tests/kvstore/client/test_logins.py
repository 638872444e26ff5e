"""Tests calls of a user while roles keep changing, or members forget tokens."""

import pytest

from kvstore.client import txn
from kvstore.client.calls import endpoint
from kvstore.client.errors import DeadlineExceeded, InvalidRequest, Unauthenticated
from kvstore.errors import AUTH_OLD_REVISION, INVALID_AUTH_TOKEN, USER_EMPTY
from tests.kvstore.client.keyed_member import Member, answer, connect, fail


async def test_login_is_retried_if_roles_change_during_it() -> None:
    async with Member() as member, connect(member, user="ann", password="secret") as client:
        member.logins = [fail(AUTH_OLD_REVISION)] * 3
        await client.put("key")
        assert not member.logins


async def test_call_over_tls_is_repeated_if_authentication_is_turned_on_during_it() -> None:
    async with Member(fail(USER_EMPTY), answer) as member, connect(member) as client:
        connection = client._pool.pick()
        stub = connection.kv
        connection.url = "https://member"
        await connection.call_with_login(lambda: stub.Put(txn.put("key")), timeout=30)


async def test_call_without_a_token_outlasts_a_series_of_changes_of_roles_but_is_not_repeated_for_ever() -> None:
    overtaken = fail(AUTH_OLD_REVISION)
    async with Member(*[overtaken] * 20, answer, overtaken) as member, connect(member) as client:
        await client.put("key")
        with pytest.raises(InvalidRequest, match="revision of auth store is old"):
            await client.put("key")


async def test_attempt_times_out_if_roles_change_until_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Member(fail(AUTH_OLD_REVISION)) as member, connect(member, user="ann", password="secret") as client:
        monkeypatch.setattr(endpoint, "_now", lambda: 10.0 * len(member.tokens))
        connection = client._pool.pick()
        with pytest.raises(DeadlineExceeded) as raised:
            await connection.call_with_login(lambda: connection.kv.Put(txn.put("key")), timeout=30)
        assert not raised.value.outcome_unknown


async def test_call_logs_in_again_if_its_new_token_is_forgotten_too_but_not_for_ever() -> None:
    forgotten = fail(INVALID_AUTH_TOKEN)
    member = Member(forgotten, forgotten, answer, forgotten)
    async with member, connect(member, user="ann", password="secret") as client:
        await client.put("key")
        with pytest.raises(Unauthenticated):
            await client.put("key")
