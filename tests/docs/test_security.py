"""Every block of docs/operations/security.md works when it is pasted alone into a new shell."""

import shutil
import ssl
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.docs.machines import NETWORK, THREE_HEALTHY, Machines, machines, page_blocks
from tests.support.quiet.plugin import Quiet
from tests.support.waiting import wait_for

ALL = "m1 m2 m3"
CONSUME_AS_SHOP = """cd ~/kvstore-tls; python - <<'PROGRAM'
from pathlib import Path
from kvstore.client import SyncClient
from kvstore.rpc import ChannelTls

tls = ChannelTls(ca_file=Path("trusted.crt"), cert_file=Path("shop.crt"), key_file=Path("shop.key"))
with SyncClient("https://10.0.0.1:2379", tls=tls) as client:
    client.publish("orders", "a cat", key="ann")
    with client.consume("billing", topic="orders") as messages:
        print(next(iter(messages)).value)
PROGRAM
"""


@pytest.mark.slow
@pytest.mark.timeout(560)
def test_documented_steps_secure_a_cluster(tmp_path: Path, quiet: Quiet) -> None:
    quiet.allow("Can not control echo", "Password input may be echoed")  # the test types without a terminal
    with machines(tmp_path, quiet) as site:
        set_up_tls(site)
        authorize(site)
        quiet.begin_faults()  # the old certificates are refused, and a member restarts
        rotate_the_ca(site)
        reset_the_password(site)
    assert site.pasted >= {block for block in page_blocks() if block.startswith("security#")}


def distribute(site: Machines) -> None:
    """Copy each machine's files from the CA's directory, and install them on the members."""
    for machine, holders in {"m1": ["m1"], "m2": ["m2"], "m3": ["m3"], "admin": ["root", "shop"]}.items():
        folder = site.all[machine].home / "kvstore-tls"
        folder.mkdir(exist_ok=True)
        for file in ["trusted.crt", *[f"{name}.{kind}" for name in holders for kind in ("crt", "key")]]:
            shutil.copy(site.all["admin"].home / "kvstore-ca" / file, folder)
    site.paste(ALL, "security#2-issue-certificates:2")


def strict_context(folder: Path) -> ssl.SSLContext:
    """A context with root's certificate that verifies servers as Python 3.13 does by default."""
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_cert_chain(folder / "root.crt", folder / "root.key")
    return context


def accepted(context: ssl.SSLContext) -> list[bool]:
    """Return, for each member, whether the member and this TLS context accept each other's certificates."""

    def responds(number: int) -> bool:
        try:
            with urlopen(f"https://{NETWORK}{number}:2379/version", context=context, timeout=30):
                return True
        except OSError:
            return False

    return [responds(number) for number in (1, 2, 3)]


def set_up_tls(site: Machines) -> None:
    site.paste(ALL, "deploy#2-configure")
    site.paste("admin", "security#1-create-a-ca")
    site.paste("admin", "security#2-issue-certificates", r"(?s)(crt: OK.*){5}")
    distribute(site)
    site.paste(ALL, "security#3-turn-on-tls")
    site.paste(ALL, "deploy#3-start")
    site.paste("admin", "security#4-configure-kvctl", THREE_HEALTHY)
    site.paste("m1", "security#renew-certificates", "notAfter=")
    folder = site.all["admin"].home / "kvstore-ca"
    assert all(accepted(strict_context(folder)))
    assert not any(accepted(ssl.create_default_context(cafile=folder / "ca.crt"))), "a client certificate is required"


def authorize(site: Machines) -> None:
    site.paste("admin", "security#authentication-and-rbac", "Authentication Enabled", typed="forgotten\nforgotten\n")
    site.paste("admin", "security#permissions")
    site.paste("admin", "security#connect-from-python", r"\[b'open'\]\ndenied\n")
    site.paste("admin", "teams#grant-a-single-queue-or-topic")
    shop = "kvctl --cert ~/kvstore-tls/shop.crt --key ~/kvstore-tls/shop.key"
    site.run("admin", f"""{shop} task submit welcome '["ann"]' --queue emails""")
    site.run("admin", "kvctl task list --queue emails", "welcome")
    site.run("admin", f"{shop} snapshot save ~/stolen.db || echo refused", r"(?s)permission denied.*\nrefused\n")
    site.run("admin", CONSUME_AS_SHOP, r"b'a cat'\n")


def rotate_the_ca(site: Machines) -> None:
    folder = site.all["admin"].home / "kvstore-ca"
    old = strict_context(folder)
    site.paste("admin", "security#rotate-the-ca")
    site.paste("admin", "security#1-create-a-ca")
    distribute(site)
    site.paste("admin", "security#2-issue-certificates")
    distribute(site)
    new = strict_context(folder)
    wait_for(lambda: all(accepted(new)), "the new certificates")
    old.load_verify_locations(folder / "ca.crt")
    assert all(accepted(old))

    site.paste("admin", "security#rotate-the-ca:2")
    distribute(site)
    wait_for(lambda: not any(accepted(old)), "the old CA to be rejected")
    site.run("admin", "until kvctl put config/color green; do sleep 1; done", "OK")


def reset_the_password(site: Machines) -> None:
    site.paste("m2", "security#reset-a-password", r"ok\n")
    site.paste("m2", "security#reset-a-password:2", "Password updated", typed="new\nnew\n")
    site.paste("m2", "security#reset-a-password:3")
    login = "kvctl --endpoints https://10.0.0.2:2379 --user root:new get config/color"
    site.run("admin", f"until {login}; do sleep 1; done", "green")
