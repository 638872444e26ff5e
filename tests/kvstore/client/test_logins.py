"""Tests calls of a user while other users or roles keep changing."""

import pytest

from kvstore.client import txn
from kvstore.client.calls import endpoint
from kvstore.client.errors import DeadlineExceeded
from kvstore.errors import AUTH_OLD_REVISION
from tests.kvstore.client.keyed_member import Member, connect, fail


async def test_login_is_retried_if_roles_change_during_it() -> None:
    async with Member() as member, connect(member, user="ann", password="secret") as client:
        member.logins = [fail(AUTH_OLD_REVISION)] * 3
        await client.put("key")
        assert not member.logins


async def test_attempt_times_out_if_roles_change_until_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Member(fail(AUTH_OLD_REVISION)) as member, connect(member, user="ann", password="secret") as client:
        monkeypatch.setattr(endpoint, "_now", lambda: 10.0 * len(member.tokens))
        connection = client._pool.pick()
        with pytest.raises(DeadlineExceeded) as raised:
            await connection.call_with_login(lambda: connection.kv.Put(txn.put("key")), timeout=30)
        assert not raised.value.outcome_unknown
