"""Every block of docs/operations/disaster-recovery.md works when it is pasted alone into a new shell."""

import asyncio
import re
import time
from pathlib import Path

import pytest

from kvstore.client import Client, SyncClient
from tests.e2e.backups.workload import LOST_SECONDS_MAX, URL, Load, check_state
from tests.project.docs.machines import NETWORK, THREE_HEALTHY, Machines, machines, page_blocks
from tests.support.quiet.plugin import Quiet
from tests.support.s3 import can_serve_s3, s3_server
from tests.support.waiting import until

ALL = "m1 m2 m3"
PAGE = "disaster-recovery#"
EMPTY_SECONDS = 60
SHIPPED = "ls /var/lib/kvstore/backups/log/*/base/*.db"


@pytest.mark.long
@pytest.mark.timeout(560)
def test_each_recovery_procedure_works_as_documented(tmp_path: Path, quiet: Quiet) -> None:
    with machines(tmp_path, quiet) as site:
        quiet.begin_faults()
        site.configure(ALL)
        site.paste(ALL, "deploy#3-start")
        site.paste("m1", "deploy#3-start:2", THREE_HEALTHY)
        site.run("m3", f"until {SHIPPED}; do sleep 1; done; kvctl put color green; kvctl put color red")
        site.paste("m3", f"{PAGE}check-the-shipped-log", "m3\tshipper\trestorable up to")
        site.paste("m3", f"{PAGE}verify-the-files", "restorable from .*\nVerified")

        site.run("m1 m2", "systemctl kill kvstore; rm -r /var/lib/kvstore/data")
        site.paste(ALL, f"{PAGE}force-a-new-cluster")
        site.paste("m3", f"{PAGE}force-a-new-cluster:2")
        check(site, "red")

        site.paste(ALL, f"{PAGE}force-a-new-cluster")
        site.paste("m3", f"{PAGE}restore-from-a-data-directory", r"restored 1 keys .* revision \d{15} ")
        check(site, "red")

        site.paste(ALL, f"{PAGE}restore-to-a-point-in-time")
        site.run("m3", "cd /var/lib/kvstore; rm -r data*; ls -d backups/log/* | tail -n +2 | xargs rm -r")
        site.paste("m3", f"{PAGE}restore-to-a-point-in-time:2", "at revision 2 ", edits={"'latest'": "2"})
        check(site, "green")
    assert {block for block in page_blocks() if block.startswith(PAGE)} <= site.pasted


@pytest.mark.long
@pytest.mark.timeout(560)
@pytest.mark.skipif(not can_serve_s3(), reason="needs an rclone that can serve S3")
def test_cluster_is_restored_from_s3_after_losing_all_disks_and_restarting_empty(tmp_path: Path, quiet: Quiet) -> None:
    (tmp_path / "s3/backups").mkdir(parents=True)
    with s3_server(tmp_path / "s3") as variables, machines(tmp_path, quiet) as site:
        quiet.begin_faults()
        site.configure(ALL)
        for name in ALL.split():
            with (site.all[name].root / "etc/kvstore/kvstore.env").open("a") as file:
                file.writelines(f"{one}={value}\n" for one, value in {**variables, "KVSTORE_BACKUP_URL": URL}.items())
        site.paste(ALL, "deploy#3-start")
        site.paste("m1", "deploy#3-start:2", THREE_HEALTHY)
        load, lost_at = asyncio.run(lose_disks_under_load(site))

        site.run(ALL, "echo KVSTORE_BACKUP_ON_BOOTSTRAP=warn >>/etc/kvstore/kvstore.env")  # by default they refuse
        site.paste(ALL, "deploy#3-start")
        site.paste("m1", "deploy#3-start:2", THREE_HEALTHY)
        site.run(ALL, "cat $MACHINE/journal", "bootstrapping an EMPTY cluster")
        site.run("m1", f"for n in $(seq {EMPTY_SECONDS}); do kvctl put stray $n; sleep 1.0; done")

        site.paste(ALL, f"{PAGE}restore-to-a-point-in-time")
        block = page_blocks()[f"{PAGE}restore-to-a-point-in-time:2"]
        machine = site.all["m1"]
        said = machine.run(f"{{\n{block}}} || echo exit code $?")
        print(said)
        assert "exit code 1" in said
        with_most_keys = max(re.findall(r"(?m)^  (\S+Z-\S+) .* (\d+) +\S+ .?B$", said), key=lambda row: int(row[1]))
        said = machine.run(block.replace("timeline=''", f"timeline='{with_most_keys[0]}'"))
        print(said)
        site.paste("m2 m3", "membership#a-member-lost-its-disk:2", "is healthy")
        with SyncClient(url_of_root(site, 3), timeout=60) as client:
            history = [change for change in client.history() if change.revision < 10**9]
            written = {change.revision: (change.event.kv.key, change.event.kv.value) for change in history}
            lost = [when for revision, (*kv, when) in load.acknowledged.items() if written.get(revision) != tuple(kv)]
            seconds = lost_at - min(lost, default=lost_at)
            print(f"{len(lost)} of {len(load.acknowledged)} acknowledged writes are lost: the last {seconds:.1f} s")
            assert seconds <= LOST_SECONDS_MAX
            check_state(client, history)


def url_of_root(site: Machines, *numbers: int) -> str:
    hosts = ",".join(f"{NETWORK}{number}" for number in numbers)
    return f"kvstores://{hosts}?credentials={site.all['m1'].home}/root"


async def lose_disks_under_load(site: Machines) -> tuple[Load, float]:
    async with Client(url_of_root(site, 1, 2, 3), timeout=5) as client:
        load = Load(client)
        await until(lambda: len(load.acknowledged) >= 1000, "the writes", 200)
        await asyncio.to_thread(site.run, ALL, "systemctl kill kvstore; rm -r /var/lib/kvstore/*")
        lost_at = time.monotonic()
        await load.stop()
    return load, lost_at


def check(site: Machines, color: str) -> None:
    """Rejoin m1 and m2, and check that all three members return `color`."""
    site.paste("m1 m2", "membership#a-member-lost-its-disk:2", "is healthy")
    site.run(ALL, "kvctl get color --consistency=s", color)
    site.run("m3", "until [ $(kvctl member list | grep -c 'false$') = 3 ]; do sleep 1; done")
