"""From level 12 on, a user who may only read a queue cannot take or complete its tasks."""

from contextlib import aclosing

import pytest

from kvstore.client import Client, errors
from kvstore.common import levels
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.store.services.member import RunningMember


async def add_users(url: str) -> None:
    async with Client(url, timeout=60) as client:
        await client.auth.role_add("look")
        await client.auth.role_grant_permission("look", "read", "kvstore/tasks/q")
        for user, role in (("root", "root"), ("viewer", "look")):
            await client.auth.user_add(user, "pw")
            await client.auth.user_grant_role(user, role)
        await client.auth.enable()


async def take(client: Client, lease: int):
    async with aclosing(aiter(client.tasks.work(lease, ["q"], 1))) as responses:
        async for response in responses:
            if response.attempts:
                return response.attempts[0]
    raise AssertionError("the stream has ended")


@pytest.mark.parametrize("way_up", ["level", "setting"])
async def test_reader_works_only_below_level_12_and_without_the_setting(tmp_path, way_up):
    member = RunningMember(tmp_path / "state")
    member.level = levels.WORKERS_WRITE - 1
    async with member:
        await add_users(member.url)
        async with (
            Client(member.url, user="root", password="pw", timeout=60) as root,
            Client(member.url, user="viewer", password="pw", timeout=60) as viewer,
            viewer.session(60) as session,
        ):
            await root.tasks.submit([Task(id="a", queue="q")])
            attempt = await take(viewer, session.lease)

            if way_up == "level":
                await member.raise_level()
            else:
                await root.auth.set_access(workers_need_write=True)
            with pytest.raises((errors.PermissionDenied, errors.StaleAttempt)):  # its worker may be evicted already
                await viewer.tasks.complete("a", attempt.token)
            with pytest.raises(errors.PermissionDenied):
                await take(viewer, session.lease)
