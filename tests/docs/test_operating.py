"""docs/operations/runbook.md, typed from top to bottom into one bash as it asks for, makes a cluster and repairs it.

Before some of its blocks something happens to the cluster. Only the addresses are others, so that two such tests can
run on one machine.
"""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.docs.test_pages import DONE, ROOT, blocks
from tests.support.cluster import clean_environment
from tests.support.programs import program, shared_kvctl

PAGE = ROOT / "docs/operations/runbook.md"
TIMEOUT_SECONDS = 500.0
HEALTHY = "until kvctl endpoint health; do sleep 0.2; done"
ELSEWHERE = "at=/opt/kvstore"  # tests/e2e/test_upgrade.py


class Step(NamedTuple):
    block: str  # its first words
    shows: str  # a regular expression
    before: str = ""  # what happens first
    typed: str = ""  # into programs that ask
    is_repeated: bool = False  # until it succeeds, as the page says


STEPS = [
    Step("cluster=m1=", r"(.* is healthy.*\n){3}"),
    Step("kvctl endpoint status --cluster", r"true"),
    Step("kvctl peers", r"does not answer", "stop m3; until kvctl peers | grep 'not m3'; do sleep 0.2; done"),
    Step(
        "kvctl snapshot save backup.db",
        r"(?s)Snapshot saved.*member: m\d, file: .*restored 1 keys",
        f"start m3; {HEALTHY}; kvctl put config/color green",
    ),
    Step("kvctl task schedule", r"(?s)nightly.*done"),
    Step("file=backup.db", r"restored 1 keys .* revision 1000000002 .* to m3"),
    Step("cluster= config 4", r"14:2379 is healthy"),
    Step("kvctl member remove $(idof m4)", r"removed from the cluster, for ever"),
    Step("kvctl member add m4", r"promoted in cluster", is_repeated=True),
    Step("cluster= config 5", r"config/color\ngreen"),
    Step("kvctl member remove $(idof m2)", r"(.* is healthy.*\n){3}", "stop m2; rm -r m2; start m2; wait $!"),
    Step(
        "kvctl --endpoints 127.0.0.13:2379 snapshot",
        r"Snapshot saved",
        "for one in m1 m2 m4 m5; do stop $one; rm -r $one; done",
    ),
    Step(
        "file=rescue.db",
        r"restored 1 keys .* revision 2000000002 .* to m3",
        "export KVSTORE_QUOTA_BACKEND_BYTES=500000",
    ),
    Step(
        "kvctl compact",
        r"(?s)NOSPACE.*NOSPACE.*OK",
        "until kvctl alarm list | grep NOSPACE; do head -c 100000 /dev/zero | kvctl put a; done",
    ),
    Step("kvctl check --repair", r"(member: m\d, hash: .*\n){3}"),
    Step(
        "key=",
        r"Password updated",
        "kvctl user add root --new-user-password forgotten && kvctl auth enable",
        typed="new\nnew\n",
    ),
    Step("stop m2; start m2; rm", r"green", f"export KVCTL_USER=root:new; {HEALTHY}; kvctl get config/color"),
    Step("kvctl time", r"cluster time: ", HEALTHY),
    Step("kvctl time --correct", r"is not ahead", is_repeated=True),
]


def page_blocks() -> list[str]:
    """What can be typed, without prompts and output."""
    found = blocks(PAGE, "sh", "console")
    return ["".join(re.findall(r"^\$ (.*\n)", one, re.MULTILINE)) if one.startswith("$ ") else one for one in found]


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_SECONDS + 60)
def test_the_page_repairs_a_cluster(tmp_path: Path) -> None:
    typed = [one for one in page_blocks() if not one.startswith(ELSEWHERE)]
    [restore] = [one for one in typed if one.startswith("file=backup.db")]
    again = restore.replace("file=backup.db token=restored-1", "file=rescue.db token=restored-2")
    typed.insert([one.startswith("kvctl --endpoints 127.0.0.13") for one in typed].index(True) + 1, again)
    assert [text.startswith(step.block) for text, step in zip(typed, STEPS, strict=True)] == [True] * len(STEPS), typed

    script = ""
    for text, step in zip(typed, STEPS, strict=True):
        block = f"{{\n{text}}} <<<'{step.typed}'"
        script += (
            f"{step.before}\n{f'until {block}; do sleep 0.2; done' if step.is_repeated else block}\necho '{DONE}'\n"
        )
    pid = os.getpid()
    script = script.replace("127.0.0.1", f"127.{1 + pid // 250 % 250}.{pid % 250}.1")
    with program("kvstore") as folder, (tmp_path / "output").open("w") as output:
        bash = subprocess.Popen(
            ["bash", "-c", script],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=tmp_path,
            env={
                **clean_environment(),
                "KVCTL_COMMAND_TIMEOUT": "30s",
                "PATH": f"{folder}:{Path(shared_kvctl()).parent}:{sys.prefix}/bin:/usr/bin:/bin",
            },
            start_new_session=True,
        )
        try:
            bash.wait(TIMEOUT_SECONDS)
        finally:
            os.killpg(bash.pid, signal.SIGKILL)
            shown = (tmp_path / "output").read_text().split(f"{DONE}\n")
            print(*shown[-2:])
    for step, text in zip(STEPS, shown, strict=False):
        assert re.search(step.shows, text), f"{step.block}: {text}"
    assert len(shown) == len(STEPS) + 1
