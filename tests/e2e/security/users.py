"""The users with which the tests enable authentication."""

from kvstore.client import Client
from tests.support.cluster import Cluster, Member

ROOT = "canary-root-password"
ANN = "canary-ann-password"
VALUE = "canary-value"


async def set_up(cluster: Cluster) -> None:
    """Enable authentication with two users: root, and ann, who may read and write under a/."""
    async with Client(cluster.endpoints) as client:
        await client.auth.user_add("root", ROOT)
        await client.auth.role_add("root")
        await client.auth.user_grant_role("root", "root")
        await client.auth.user_add("ann", ANN)
        await client.auth.role_add("own")
        await client.auth.role_grant_permission("own", "readwrite", "a/", prefix=True)
        await client.auth.user_grant_role("ann", "own")
        await client.auth.enable()


def root(cluster: Cluster, *members: Member) -> Client:
    return Client([member.client_url for member in members] or cluster.endpoints, user="root", password=ROOT)
