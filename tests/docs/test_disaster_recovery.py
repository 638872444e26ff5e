"""Every block of docs/operations/disaster-recovery.md works when it is pasted alone into a new shell."""

from pathlib import Path

import pytest

from tests.docs.machines import THREE_HEALTHY, Machines, machines, page_blocks

ALL = "m1 m2 m3"
PAGE = "disaster-recovery#"
SHIPPED = "ls /var/lib/kvstore/backups/log/*/base/*.db"


@pytest.mark.long
@pytest.mark.timeout(560)
def test_each_recovery_from_the_page_alone(tmp_path: Path) -> None:
    with machines(tmp_path) as site:
        site.paste(ALL, "deploy#2-configure")
        site.paste(ALL, "deploy#3-start")
        site.paste("m1", "deploy#3-start:2", THREE_HEALTHY)
        site.run("m3", f"until {SHIPPED}; do sleep 1; done; kvctl put color green; kvctl put color red")
        site.paste("m3", f"{PAGE}ship-the-log", "lag_seconds")

        site.run("m1 m2", "systemctl kill kvstore; rm -r /var/lib/kvstore/data")
        site.paste(ALL, f"{PAGE}force-a-new-cluster")
        site.paste("m3", f"{PAGE}force-a-new-cluster:2")
        check(site, "red")

        site.paste(ALL, f"{PAGE}force-a-new-cluster")
        site.paste("m3", f"{PAGE}restore-from-a-data-directory", "restored 1 keys .* revision 1000000003 ")
        check(site, "red")

        site.paste(ALL, f"{PAGE}restore-to-a-point-in-time")
        site.run("m3", "cd /var/lib/kvstore; rm -r data*; ls -d backups/log/* | tail -n +2 | xargs rm -r")
        site.paste("m3", f"{PAGE}restore-to-a-point-in-time:2", "revision 1000000002 ", edits={"'latest'": "2"})
        check(site, "green")
    assert {block for block in page_blocks() if block.startswith(PAGE)} <= site.pasted


def check(site: Machines, color: str) -> None:
    """Add the other members, and read from all of them."""
    site.paste("m1 m2", "membership#a-member-lost-its-disk:2", "is healthy")
    site.run(ALL, "kvctl get color --consistency=s", color)
    site.run("m3", "until [ $(kvctl member list | grep -c 'false$') = 3 ]; do sleep 1; done")
