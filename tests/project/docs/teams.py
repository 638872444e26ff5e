"""A pytest plugin with which an example's tests run as the user of the team that the variable TEAM names."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.client import Client, SyncClient, errors
from kvstore.pb.rpc_pb2 import AuthenticateRequest
from kvstore.pb.rpc_pb2_grpc import AuthStub

# The ledger's tests also do an operator's work, which needs root.
OPERATOR_CALLS = ("keep_history", "stop_keeping_history", "erase_history")


def log_in_as_team(address: str, team: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Set up a team as the manual does, and give its user's token to all clients, also in child processes."""
    with SyncClient(address) as client:
        for user in ("root", "ann"):
            client.auth.user_add(user, "pw")
    for command in (f"team set {team} ann --max-bytes=500MB", "auth workers readwrite", "auth enable"):
        words = [f"{sys.prefix}/bin/kvctl", f"--endpoints={address}", *command.split()]
        subprocess.run(words, check=True, capture_output=True)
    with grpc.insecure_channel(address) as channel:
        login = AuthStub(channel).Authenticate(AuthenticateRequest(name="ann", password="pw"))
    (folder / "token").write_text(login.token)
    monkeypatch.setenv("KVSTORE_TOKEN_FILE", str(folder / "token"))
    with SyncClient(address) as client, pytest.raises(errors.PermissionDenied):
        client.get("other")


@pytest.fixture(autouse=True)
def _as_team(kvstore: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log_in_as_team(kvstore, os.environ["TEAM"], tmp_path, monkeypatch)

    def as_root(function: Any) -> Any:
        async def call(_: Client, *arguments: Any) -> Any:
            async with Client(kvstore, user="root", password="pw") as root:
                return await function(root, *arguments)

        return call

    for name in OPERATOR_CALLS:
        monkeypatch.setattr(Client, name, as_root(getattr(Client, name)))
    if hasattr(request.module, "prune"):
        monkeypatch.setattr(request.module, "prune", as_root(request.module.prune))
