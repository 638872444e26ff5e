"""Every block of docs/operations/security.md works when it is pasted alone into a new shell."""

import ipaddress
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

from tests.jepsen.network import Network
from tests.jepsen.probe import missing, probe
from tests.project.docs.machines import (
    HEALTHY,
    KEY_SETTING,
    NAMES,
    NETWORK,
    SETTINGS,
    THREE_HEALTHY,
    WITHOUT_TLS,
    Machines,
    machines,
    page_blocks,
)
from tests.support.certificates import Authority
from tests.support.quiet.plugin import Quiet

pytestmark = [pytest.mark.slow, pytest.mark.timeout(560)]

ALL = "m1 m2 m3"
BLOCKS = {name.removeprefix("security#"): text for name, text in page_blocks().items() if name.startswith("security#")}
FROM_NOTHING = {"1-create-the-key", "2-start-the-members", "3-connect", "add-a-member"}
UNDER_SYSTEMD = {"replace-the-key", "replace-the-key:2", "permissions", "connect-from-python"}
MOVE = {"move-a-running-cluster-to-tls", "move-a-running-cluster-to-tls:2", "move-a-running-cluster-to-tls:3"}
PYTHON_GET = """python -c 'from kvstore.client import SyncClient
with SyncClient(timeout=30) as client: print(client.get("color").kvs[0].value)'"""
CONSUME_AS_SHOP = """python - <<PROGRAM
from kvstore.client import SyncClient

with SyncClient("kvstores://10.0.0.1?credentials=$HOME/shop") as client:
    client.publish("orders", "a cat", key="ann")
    with client.consume("billing", topic="orders") as messages:
        print(next(iter(messages)).value)
PROGRAM
"""


@pytest.fixture
def site(tmp_path: Path, quiet: Quiet) -> Iterator[Machines]:
    """Machines in separate network namespaces."""
    if reason := missing(("ip netns", "bridge", "veth"), probe()):
        pytest.skip(reason)
    with Network(list(NAMES)) as network, machines(tmp_path, quiet, network) as site:
        yield site


def pasted(site: Machines) -> set[str]:
    return {block.removeprefix("security#") for block in site.pasted if block.startswith("security#")}


def count_commands(block: str) -> int:
    return len(BLOCKS[block].replace("\\\n", "").splitlines())


def serve(site: Machines, name: str, block: str) -> None:
    """Run a block that ends with `kvstore serve`, and leave that running where the stand-in for systemctl finds it."""
    text = BLOCKS[block].replace(
        "m1 --advertise-client-urls https://10.0.0.1", f"{name} --advertise-client-urls https://10.0.0.{name[1]}"
    )
    background = "</dev/null >>$MACHINE/journal 2>&1 & echo $! >$MACHINE/pid"
    site.run(name, f"cd; exec 9>$MACHINE/running; flock 9\n{text.strip()} {background}")


def test_eight_commands_secure_three_members_and_two_add_a_fourth(site: Machines) -> None:
    site.run("m1", "rm ~/.config/kvctl.yaml")
    site.paste("m1", "security#1-create-the-key")
    for name in ALL.split():
        serve(site, name, "2-start-the-members")
    connect = BLOCKS["3-connect"]
    site.run("m1", f"{connect}{HEALTHY}", THREE_HEALTHY)
    site.run("m1", f"{connect}kvctl put color green; {PYTHON_GET}", "OK\nb'green'\n")
    assert (
        count_commands("1-create-the-key") + 3 * count_commands("2-start-the-members") + count_commands("3-connect")
        == 8
    )

    serve(site, "m4", "add-a-member")
    site.run("m1", f"{connect}until kvctl member list | grep 'started, m4, https.*, https'; do sleep 1; done")
    fourth = '"kvstores://10.0.0.4?credentials=$HOME/root"'
    site.run("m1", f"until kvctl --endpoints {fourth} get color; do sleep 1; done", "green")
    assert count_commands("add-a-member") == 2


@pytest.mark.long
def test_documented_steps_add_a_user_replace_the_key_and_restore(site: Machines, quiet: Quiet) -> None:
    quiet.allow("'user': 'shop'.*'event': 'permission denied'")  # the test tries what that user may not do
    site.configure(ALL)
    site.paste(ALL, "deploy#3-start")
    site.paste("m1", "deploy#3-start:2", THREE_HEALTHY)

    site.paste("m1", "security#permissions")
    site.paste("m1", "security#connect-from-python", r"\[b'open'\]\ndenied\n")
    site.paste("m1", "teams#grant-a-single-queue-or-topic")
    shop = "kvctl --cert ~/shop/tls.crt --key ~/shop/tls.key"
    site.run("m1", f"""{shop} task submit welcome '["ann"]' --queue emails""")
    site.run("m1", "kvctl task list --queue emails", "welcome")
    site.run("m1", f"{shop} snapshot save ~/stolen.db || echo refused", r"(?s)permission denied.*\nrefused\n")
    site.run("m1", CONSUME_AS_SHOP, r"b'a cat'\n")

    quiet.begin_faults()  # the members restart
    site.paste("m1", "security#replace-the-key")
    as_started = "kvctl --cacert ~/started/ca.crt --cert ~/started/tls.crt --key ~/started/tls.key"
    for keys in ("cluster.key new.key", "new.key cluster.key", "new.key"):
        site.run("m1", "rm -rf ~/started; cp -r ~/root ~/started")  # a client that reads its files only at its start
        for name in ALL.split():
            site.paste(name, "security#replace-the-key:2", THREE_HEALTHY, edits={"cluster.key new.key": keys})
            site.run("m1", f"{as_started} endpoint health --cluster", THREE_HEALTHY)
    site.run("m1", "kvctl get shop/status", "open")
    site.run("m1", f"{shop} get shop/status || echo refused", "refused\n")

    site.run("m1", "kvctl backup create /var/tmp/kvstore-backup.db")
    for name in ("m2", "m3"):
        shutil.copy(site.all["m1"].root / "var/tmp/kvstore-backup.db", site.all[name].root / "var/tmp")
    site.paste(ALL, "backup-restore#restore-a-cluster")
    site.run(ALL, "rm ~/*.key")
    site.paste("m1", "deploy#2-configure")
    site.configure(ALL)
    site.paste(ALL, "backup-restore#restore-a-cluster:2")
    site.paste("m1", "backup-restore#restore-a-cluster:3", THREE_HEALTHY)
    site.run("m1", "kvctl get shop/status", "open")
    assert pasted(site) >= UNDER_SYSTEMD


@pytest.mark.long
def test_documented_steps_move_a_running_cluster_to_the_key(site: Machines, quiet: Quiet) -> None:
    quiet.begin_faults()  # the members restart
    site.paste(ALL, SETTINGS, edits=WITHOUT_TLS)
    site.paste(ALL, "deploy#3-start")
    site.run("m1", f"{HEALTHY}; kvctl put color green")

    site.paste("m1", "security#1-create-the-key")
    for name in ALL.split():
        site.paste(name, "security#move-a-running-cluster-to-tls", THREE_HEALTHY)
    site.paste("m1", "security#move-a-running-cluster-to-tls:2")
    site.run("m1", "kvctl get color", "green")

    connect = re.sub(r"10\.0\.0\.\d", r"\g<0>:2479", BLOCKS["3-connect"])
    site.run(ALL, "rm ~/.config/kvctl.yaml")
    site.run("m1", connect + BLOCKS["permissions"])
    site.run("m1", connect + BLOCKS["authentication-and-rbac"], "Authentication Enabled", typed="pw\npw\n")
    site.run("m1", f"{connect}kvctl auth disable; kvctl auth enable")
    for name in ALL.split():
        site.run(name, connect + BLOCKS["move-a-running-cluster-to-tls:3"], THREE_HEALTHY)
    site.run("m1", f"{connect}kvctl member list", r"(.* https://\S+:2480, https://\S+:2479, false\n){3}")
    site.run("m1", f"{connect}kvctl get color", "green")
    site.run(ALL, "grep -v METRICS /etc/kvstore/kvstore.env | grep -c http: || true", r"\A0\n")


def test_documented_steps_use_an_own_ca_and_reset_the_password(tmp_path: Path, quiet: Quiet) -> None:
    quiet.allow("Can not control echo", "Password input may be echoed")  # the test types without a terminal
    authority = Authority(tmp_path, "ca")
    root = authority.sign("root")
    with machines(tmp_path, quiet) as site:
        site.paste(ALL, SETTINGS, edits={KEY_SETTING: ""})
        site.paste(ALL, "security#use-your-own-ca")
        for number, name in enumerate(ALL.split(), 1):
            addresses = (f"{NETWORK}{number}", "127.0.0.1")  # peers connect from the latter in these tests
            pair = authority.sign(
                "kvstore-member", name, [x509.IPAddress(ipaddress.ip_address(one)) for one in addresses]
            )
            for source, file in ((pair.cert, "member.crt"), (pair.key, "member.key"), (authority.path, "trusted.crt")):
                shutil.copy(source, site.all[name].root / "etc/kvstore" / file)
        settings = f"endpoints: {NETWORK}2:2379\ncacert: {authority.path}\ncert: {root.cert}\nkey: {root.key}\n"
        (site.all["admin"].home / ".config/kvctl.yaml").write_text(settings)
        site.paste(ALL, "deploy#3-start")
        site.run("admin", HEALTHY, THREE_HEALTHY)
        site.paste("admin", "security#authentication-and-rbac", "Authentication Enabled", typed="lost\nlost\n")

        quiet.begin_faults()  # a member restarts
        site.paste("m2", "security#reset-a-password", r"ok\n")
        site.paste("m2", "security#reset-a-password:2", "Password updated", typed="new\nnew\n")
        site.paste("m2", "security#reset-a-password:3")
        site.run("admin", "until kvctl --user root:new put color green; do sleep 1; done", "OK")
    assert pasted(site) == BLOCKS.keys() - FROM_NOTHING - UNDER_SYSTEMD - MOVE
