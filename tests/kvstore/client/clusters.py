"""Three-member clusters of etcd or kvstore, with members addressed by number and endpoints without a scheme."""

import sys
from pathlib import Path

from tests.support import cluster

BIN = Path(sys.executable).parent
SERVERS = {"etcd": [str(BIN / "etcd")], "kvstore": cluster.PROGRAM}


class Cluster(cluster.Cluster):
    def __init__(self, kind: str, folder: Path) -> None:
        super().__init__(3, folder, program=SERVERS[kind])
        self.kind = kind

    @property
    def endpoints(self) -> list[str]:
        return [member.target for member in self.members]

    def kill(self, number: int) -> None:
        self.members[number].kill()

    def start_member(self, number: int) -> None:
        """Start a member without waiting for it."""
        self.members[number].start()

    def wait_ready(self) -> None:
        for member in self.members:
            member.wait_ready()
