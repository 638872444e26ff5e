"""Every code block of docs/operations works when it is pasted alone into a new shell.

test_security.py covers security.md.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.project.docs.machines import EXITED, HEALTHY, PAGES, THREE_HEALTHY, Machines, machines, page_blocks
from tests.support.quiet.plugin import Quiet

ALL = "m1 m2 m3"
BACKUP = "var/tmp/kvstore-backup.db"
LOSE_DISK = "systemctl kill kvstore; rm -r /var/lib/kvstore/data"
NOT_RUN = {
    "deploy#1-install",  # needs root and a package index
    *(block for block in page_blocks() if block.startswith("upgrade#")),  # test_upgrading.py runs these
    *(block for block in page_blocks() if block.startswith("kubernetes#")),  # `python -m tools.live.chart` runs these
    # These need authentication. tests/kvstore/kvctl/test_team.py and the job `extra-sign-on` run their commands.
    *(block for block in page_blocks() if block.startswith(("teams#", "single-sign-on#"))),
    *("deploy#containers", "deploy#containers:2"),  # need Docker; see tests/project/test_deploy_closed.py
    "deploy#use-another-folder",  # needs systemd
}


def test_code_blocks_are_not_indented() -> None:
    """Indentation would break a block's here-documents when it is copied, and would hide the block from these tests."""
    assert [page.name for page in PAGES.glob("*.md") if re.search(r"^ +```", page.read_text(), re.MULTILINE)] == []


@pytest.mark.slow
@pytest.mark.parametrize("block", sorted(NOT_RUN))
def test_skipped_blocks_have_valid_syntax_and_set_their_variables(block: str) -> None:
    text = page_blocks()[block]
    subprocess.run(["bash", "-n"], input=text, text=True, check=True)
    assert set(re.findall(r"\$(\w+)", text)) <= {"HOME", *re.findall(r"\b(\w+)=", text)}


@pytest.mark.slow
@pytest.mark.timeout(560)
def test_documented_steps_deploy_and_repair_a_cluster(tmp_path: Path, quiet: Quiet) -> None:
    with machines(tmp_path, quiet) as site:
        deploy(site)
        monitor(site)
        quiet.begin_faults()
        find_a_stopped_member(site)
        back_up_and_restore(site)
        change_members(site)
        lose_the_majority(site)
        repair(site)
        move(site)
    assert (
        site.pasted
        == {block for block in page_blocks() if not block.startswith(("security#", "disaster-recovery#"))} - NOT_RUN
    )


def deploy(site: Machines) -> None:
    site.configure(ALL)
    site.paste(ALL, "deploy#3-start")
    site.paste("m1", "deploy#3-start:2", THREE_HEALTHY)
    site.run("m1", "kvctl put config/color green")


def monitor(site: Machines) -> None:
    site.paste("m1", "monitoring#cluster-status", "true")
    site.paste("m1", "quotas#set-quotas", r'prefix "teams/a/": bytes 0 B of 500 MB')
    site.paste("m1", "quotas#remove-quotas", "removed the quota of user")
    site.paste("m1", "quotas#task-queues", "kvstore/tasks/mail")
    site.paste("m1", "quotas#subscriptions", "kvstore/subscriptions/shop.")
    site.paste("m1", "monitoring#health-checks", r"\Aok\n")
    site.paste("m1", "troubleshooting#the-disk-is-full", r"\A(\w+_bytes \S+\n){4}\Z")
    site.paste("m1", "troubleshooting#too-many-open-files", r"\A(process_\w+_fds \S+\n){2}\Z")
    site.paste("m1", "troubleshooting#slow-writes-and-leader-changes", "fsync_duration_seconds_count")


def find_a_stopped_member(site: Machines) -> None:
    site.run("m3", "systemctl stop kvstore")
    site.paste("m3", "troubleshooting#a-log-entry-stops-members", r"(?m)^\W*3\b", edits={"1234": "3"})
    site.run("m1", "until kvctl peers | grep 'not m3'; do sleep 1; done")
    site.paste("m1", "monitoring#cluster-status:2", "not m3")
    site.paste("m1", "troubleshooting#troubleshooting", r'(?s)"msg".*not m3')
    site.paste("m3", "troubleshooting#a-member-is-down", "is healthy")


def restore(site: Machines, source: str, token: str, revision: str) -> None:
    for name in set(ALL.split()) - {source}:
        shutil.copy(site.all[source].root / BACKUP, site.all[name].root / BACKUP)
    site.paste(ALL, "backup-restore#restore-a-cluster")
    shows = f"restored 1 keys .* revision {revision} "
    site.paste(ALL, "backup-restore#restore-a-cluster:2", shows, edits={"restored-1": token})
    site.paste("m1", "backup-restore#restore-a-cluster:3", THREE_HEALTHY)
    site.run(ALL, "kvctl get config/color", "green")


def back_up_and_restore(site: Machines) -> None:
    site.run("m1", HEALTHY)
    site.paste("m1", "backup-restore#take-a-backup", r"Backup saved.*\nVerified")
    site.paste("m1", "backup-restore#take-a-backup:2", "restored 1 keys")
    site.paste("m1", "backup-restore#take-a-backup:3", r"kvstore-backup.db \| 20")
    site.paste("m1", "backup-restore#encrypt-backups", "Verified.*encrypted")
    site.paste("m1", "backup-restore#schedule-backups", r"member: m\d, file: ")
    site.paste("m1", "backup-restore#schedule-backups:2", r"(?s)nightly.*done")
    site.run("m1", "kvctl put config/color lost")
    restore(site, "m1", "restored-1", "2")


def prepare_to_join(site: Machines, name: str) -> None:
    site.paste(name, "membership#add-a-member")
    site.configure(name, {"KVSTORE_BOOTSTRAP_EXPECT=3\n": ""})


def change_members(site: Machines) -> None:
    prepare_to_join(site, "m4")
    site.paste("m4", "membership#add-a-member:2", "is healthy")
    site.paste("m1", "membership#remove-a-member", "removed from cluster")
    site.run("m4", f"{EXITED}; journalctl", "removed from the cluster")
    site.paste("m4", "membership#remove-a-member:2")

    site.paste("m1", "membership#add-a-member-as-in-etcd", "added", retry=True)
    prepare_to_join(site, "m4")
    site.paste("m4", "membership#add-a-member-as-in-etcd:2")
    site.paste("m1", "membership#add-a-member-as-in-etcd:3", "promoted in cluster")

    prepare_to_join(site, "m5")
    site.paste("m5", "membership#add-a-read-replica", "config/color\ngreen")
    site.paste("m1", "membership#move-the-leadership", "Leadership transferred")

    # From here on, m2 and m3 have a static member list, so that the recoveries are tested with both kinds of settings.
    site.run("m2 m3", "sed -i '/JOIN\\|BOOTSTRAP/d' /etc/kvstore/kvstore.env")
    site.paste("m2 m3", "deploy#static-member-list")
    site.run("m2", f"{LOSE_DISK}; systemctl start kvstore; {EXITED}; journalctl", "data directory")
    site.paste("m1", "membership#a-member-lost-its-disk", "removed from cluster", retry=True)
    site.paste("m2", "membership#a-member-lost-its-disk:2", "is healthy")
    site.run("m2", "kvctl get config/color --consistency=s", "green")


def lose_the_majority(site: Machines) -> None:
    site.run("m1 m2 m4 m5", LOSE_DISK)
    site.paste("m3", "troubleshooting#a-majority-is-lost", r"m1\W+voter")
    # test_disaster_recovery.py covers the other recovery procedures.
    site.run("m3", f"kvctl snapshot save --stale /{BACKUP}", "Snapshot saved")
    site.run("m1 m2", "rm -r /etc/kvstore /var/lib/kvstore")
    site.configure("m1 m2")
    # Set a small quota, so that `repair` can fill the store.
    site.run(ALL, "echo KVSTORE_QUOTA_BACKEND_BYTES=500000 >>/etc/kvstore/kvstore.env")
    # Turn off compaction at the quota, or the cluster would free space before `repair` does.
    site.run(ALL, "echo KVSTORE_AUTO_COMPACTION_AT_QUOTA=false >>/etc/kvstore/kvstore.env")
    restore(site, "m3", "restored-2", r"\d{15}")  # the first restore has jumped


def repair(site: Machines) -> None:
    fill = "head -c 100000 /dev/zero | kvctl put junk/$RANDOM || true"
    site.run("m1", f"until kvctl alarm list | grep NOSPACE; do {fill}; done; kvctl del --prefix junk/")
    site.paste("m1", "troubleshooting#nospace-the-quota-is-reached", r"(?s)compacted.*NOSPACE.*NOSPACE")
    site.run("m1", "kvctl put a b", "OK")
    site.run("m1", f"until kvctl alarm list | grep NOSPACE; do {fill}; done")  # this time, the keys are needed
    for name in ALL.split():
        site.run(name, "kvctl alarm list", "NOSPACE")
        site.paste(name, "troubleshooting#nospace-the-quota-is-reached:2", '"health": ?"true"')
    site.paste("m1", "troubleshooting#nospace-the-quota-is-reached:3", THREE_HEALTHY)
    site.run(ALL, "head -c 500000 /dev/zero | kvctl put large", "OK")
    site.paste("m1", "space#the-clusters-limits", r"quota: 4.*\nreclaiming: off", retry=True)
    site.paste("m1", "troubleshooting#repair-a-running-member", r"(member: m\d, hash: .*\n){3}")
    site.paste("m2", "troubleshooting#repair-a-member-that-exits", r"(member: m\d, hash: .*\n){3}")
    site.paste("m3", "deploy#change-a-setting", THREE_HEALTHY)
    site.paste("m1", "membership#set-the-number-of-voters", "3")
    site.run("m1", HEALTHY)
    site.paste("m1", "troubleshooting#wrong-clocks", "cluster time: ")
    site.paste("m1", "troubleshooting#wrong-clocks:2", "is not ahead", retry=True)


def move(site: Machines) -> None:
    site.paste("m1", "membership#change-a-members-address", "updated in cluster")
    site.paste("m3", "membership#change-a-members-address:2", r"\.13:2379 is healthy")
