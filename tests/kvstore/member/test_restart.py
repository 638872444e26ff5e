"""What a member has applied when it opens its client port after a crash."""

import shutil

import pytest

from kvstore.client import Client
from kvstore.client.errors import ClientError
from raft.storage.segmented import SegmentedStorage
from raft.types import HardState
from tests.kvstore.store.live import Live


async def test_lone_voter_applies_its_whole_log_before_it_serves(tmp_path):
    async with Live(tmp_path, 1) as live:
        [member] = live.running
        commit = member.server.store.applied_index
        await member.stop()
        data = member.config.data_dir
        shutil.copytree(data, tmp_path / "flushed")

        await member.start()
        async with Client(member.url, timeout=60) as client:
            await client.auth.user_add("root", "secret")
            await client.auth.user_grant_role("root", "root")
            await client.auth.enable()
        applied = member.server.store.applied_index
        await member.stop()

        # A crash loses what the store has not flushed, and the newest commit index.
        store = member.member.folders.current
        shutil.rmtree(store)
        shutil.copytree(tmp_path / "flushed" / store.relative_to(data), store)
        log = SegmentedStorage(member.member.storage._path)
        state = log.load().hard_state
        log.save(HardState(state.term, state.vote, commit), [], True)
        log.close()

        await member.start()
        assert member.server.store.applied_index >= applied
        async with Client(member.url, timeout=60) as client:
            with pytest.raises(ClientError, match="user name is empty"):
                await client.get("secret", serializable=True)
