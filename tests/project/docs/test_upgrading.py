"""The commands of docs/operations/upgrade.md upgrade a cluster of the previous release, and roll it back.

Git, and the members and kvctl of both releases, are real. A real build takes minutes and needs a package index, so here
a wheel is an archive of scripts that start a release's programs, and `pip` unpacks it.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.common import levels
from tests.project.docs.machines import (
    KEY_SETTING,
    NETWORK,
    SETTINGS,
    THREE_HEALTHY,
    WITHOUT_TLS,
    Machines,
    machines,
    page_blocks,
)
from tests.support.builds import build_of, commit_of
from tests.support.quiet.plugin import Quiet
from tests.support.releases import previous_commit

PREVIOUS = previous_commit()
PREVIOUS_LEVEL = 11
ALL = "m1 m2 m3"
# Leaves the previous release installed, and the next one in ~/kvstore. That has no scripts, so the PATH leads to the
# programs of the working tree.
INSTALL = r"""
mkdir -p $MACHINE/bin /etc/systemd/system ~/kvstore/deploy
cat >$MACHINE/bin/pip <<'END'
#!/bin/sh -e
flock -n $MACHINE/running true  # the member must be stopped
for file; do :; done
test -f $file
case $file in *.whl) rm -f $MACHINE/bin/kv*; tar -xf $file -C $MACHINE/bin ;; esac
END
cd ~/kvstore
touch requirements.lock deploy/kvstore.service
printf 'clean:\n\trm -rf dist\n' >Makefile
printf 'build:\n\tmkdir -p dist; tar -cf dist/`git rev-parse HEAD`.whl Makefile $(wildcard kv*)\n' >>Makefile
printf '#!/bin/sh\nPYTHONPATH=$MACHINE/previous exec python -m kvstore "$@"\n' >kvstore
printf '#!/bin/sh\nPYTHONPATH=$MACHINE/previous exec python -c "from kvstore.kvctl.main import main; main()" "$@"\n' \
    >kvctl
chmod +x kv* $MACHINE/bin/pip
git init -q -b main; git config user.name test; git config user.email test@example.com
git add .; git commit -qm previous; git tag {release}
git clone -q . /opt/kvstore/src
git rm -q kv*; git commit -qm next
make -C /opt/kvstore/src build
pip install /opt/kvstore/src/dist/*.whl
"""
WHICH_RELEASE = "grep -q $MACHINE/previous /proc/$(cat $MACHINE/pid)/environ && echo previous || echo next"


def roll(site: Machines, block: str, release: str) -> None:
    for name in ALL.split():
        site.paste(name, block, THREE_HEALTHY)
        site.run(name, WHICH_RELEASE, release)


@contextmanager
def writes_that_all_succeed() -> Iterator[None]:
    stopping = threading.Event()

    def write() -> int:
        count = 0
        while not stopping.wait(0.02):
            client.put(f"0/{count}", "")
            count += 1
        return count

    with SyncClient([f"{NETWORK}{number}:2379" for number in (1, 2, 3)]) as client, ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            stopping.set()
        assert 0 < writing.result() == len(client.get("0/", prefix=True).kvs)
        print(f"{writing.result()} writes during the upgrade, none failed or lost")


@pytest.mark.slow
@pytest.mark.timeout(560)
def test_documented_steps_upgrade_a_cluster_and_roll_it_back(tmp_path: Path, quiet: Quiet) -> None:
    try:
        build = build_of(commit_of(PREVIOUS))
    except OSError as error:
        pytest.skip(f"machine limit: {error}")
    with machines(tmp_path, quiet) as site:
        quiet.begin_faults()
        for name in ALL.split():
            (site.all[name].root / "previous").symlink_to(build)
        site.run(ALL, INSTALL.format(release=PREVIOUS))
        site.paste(ALL, SETTINGS, edits=WITHOUT_TLS | {KEY_SETTING: ""})
        site.paste(ALL, "deploy#3-start")
        site.paste("m1", "deploy#3-start:2", THREE_HEALTHY)
        site.run("m1", "kvctl put before 1")

        site.paste("m1", "upgrade#rolling-upgrade", f"(?s)level: {PREVIOUS_LEVEL}.*Backup saved")
        site.run(ALL, "echo KVSTORE_INSECURE=true >>/etc/kvstore/kvstore.env")  # the changelog's step
        with writes_that_all_succeed():
            roll(site, "upgrade#rolling-upgrade:2", "next")
        site.run("m1", "kvctl feature-level --raise || echo refused", "(?s)hold.*refused")
        site.run("m1", "kvctl put held 2")
        roll(site, "upgrade#roll-back", "previous")
        site.run("m1", "kvctl feature-level", f"level: {PREVIOUS_LEVEL}")

        roll(site, "upgrade#rolling-upgrade:2", "next")
        roll(site, "upgrade#rolling-upgrade:3", "next")
        site.paste("m1", "upgrade#rolling-upgrade:4", f"level: {levels.NEWEST}")
        site.run(ALL, "kvctl get a z", "before\n1\nheld\n2")
    assert site.pasted >= {block for block in page_blocks() if block.startswith("upgrade#")}
