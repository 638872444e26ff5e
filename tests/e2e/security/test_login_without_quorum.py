"""Tests what a client with a password does when no member can log it in."""

import pytest

from kvstore.client import SyncClient, errors


@pytest.mark.timeout(100)
def test_snapshot_download_does_not_wait_its_whole_timeout_for_a_login(make_cluster):
    with make_cluster(2) as cluster:
        with SyncClient(cluster.endpoints, timeout=60) as client:
            client.auth.user_add("root", "secret")
            client.auth.user_grant_role("root", "root")
            client.auth.enable()
        cluster.members[1].kill()
        client = SyncClient(cluster.members[0].target, user="root", password="secret")
        with client, pytest.raises(errors.NotConnected, match="log in"):
            list(client.snapshot(timeout=600))
