"""Tests the backup and comparison jobs that members run on request, with and without authentication."""

import json
import subprocess
import sys
from pathlib import Path

from kvstore.pb import rpc_pb2 as pb
from tests.e2e.command_line import kvctl
from tests.kvstore.client.clusters import BIN
from tests.support.cluster import Cluster, clean_environment

# Runs a kvctl that waits 1 second instead of 20 for a member to start the job.
IMPATIENT = """
from kvstore.kvctl.commands import job
from kvstore.kvctl.main import main
assert job.START_SECONDS > 1
job.START_SECONDS = 1
main()
"""


def test_backup_and_check_jobs_run_on_request(tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    copies = tmp_path / "copies"
    copies.mkdir()
    with Cluster(3, tmp_path) as cluster:
        cluster.wait_leader()
        cluster.kv().Put(pb.PutRequest(key=b"k", value=b"v"), timeout=5)
        impatient = [
            sys.executable,
            "-c",
            IMPATIENT,
            f"--endpoints={','.join(cluster.endpoints)}",
            "job",
            "run",
            "backup",
        ]
        refused = subprocess.run(impatient, capture_output=True, check=False, env=clean_environment(), timeout=120)
        assert (refused.returncode, b"any member with a --backup-dir" in refused.stdout) == (1, True), refused
        saver = cluster.members[1]
        assert saver.stop() == 0
        saver.arguments += [f"--backup-dir={folder}", f"--backup-url={copies.as_uri()}"]
        saver.start()
        saver.wait_ready()
        for command in ("user add root:secret", "user grant-role root root", "auth enable"):
            assert kvctl(cluster, *command.split()).returncode == 0
        files = set()
        for _ in range(3):
            done = kvctl(
                cluster, "--user=root:secret", "job", "run", "backup", "--keep=2", "--try-restore", "-w", "json"
            )
            assert done.returncode == 0, done
            (backup,) = json.loads(done.stdout)
            assert backup["member"] == saver.name
            files.add(backup["file"])
            cluster.kv().Put(pb.PutRequest(key=b"k", value=b"v"), timeout=5, metadata=token(cluster))
        kept = sorted(str(file) for file in folder.glob("[!.]*"))
        assert kept == sorted(files)[1:]
        assert sorted(str(folder / file.name) for file in copies.glob("*.db")) == kept
        restored = [str(BIN / "kvstore"), "restore", "--from", backup["url"], "--data-dir", str(tmp_path / "restored")]
        assert (
            "restored 1 keys" in subprocess.run(restored, capture_output=True, text=True, check=True, timeout=60).stdout
        )
        checked = kvctl(cluster, "--user=root:secret", "job", "run", "check", "-w", "json")
        assert checked.returncode == 0, checked
        found = json.loads(checked.stdout)
        assert {one["member"] for one in found} == {"m1", "m2", "m3"}
        assert len({one["hash"] for one in found}) == 1


def token(cluster: Cluster) -> tuple[tuple[str, str], ...]:
    from kvstore.pb.rpc_pb2_grpc import AuthStub

    answer = AuthStub(cluster.members[0].channel).Authenticate(pb.AuthenticateRequest(name="root", password="secret"))
    return (("token", answer.token),)
