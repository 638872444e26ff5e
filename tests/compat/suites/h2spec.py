"""Runs h2spec, the conformance suite for HTTP/2, against one etcd member and one kvstore member on loopback.

    python -m tests.compat.suites.h2spec [--release 3.7.4] [--results FOLDER]

Each member is tested with and without TLS. h2spec's reports are kept in the results folder.
The exit code is 1 if kvstore does not pass a case that etcd passes.

h2spec reaches both servers through a relay that passes on its frames in batches of 20 ms. It writes each frame
separately, and fails a server that responds or closes the connection before the next frame has arrived. Without the
relay, a few cases therefore pass or fail by timing. One is `http2/8.1/1` without TLS, which etcd always passes and
kvstore only sometimes, because kvstore ignores frames on a stream that it has already refused. The relay also turns a
TCP reset into an orderly close; without that, h2spec can fail kvstore's reset after a client's GOAWAY.
"""

import argparse
import html
import re
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from tests.compat.suites import modules
from tests.compat.suites.batching_relay import batching_relay
from tests.support.cluster import Cluster
from tests.support.figures import note_row
from tests.support.ports import free_ports

MODES = ("tls", "plain")
STREAMS = 100  # a low limit, because h2spec tries to exceed it and the default is in the billions
# The report is parsed with a regex and not as XML, because h2spec does not escape its error messages.
CASE = re.compile(r'<testcase package="(.*?)" classname="(.*?)" time=".*?">(.*?)</testcase>', re.DOTALL)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.suites.h2spec", description=__doc__.splitlines()[0])
    parser.add_argument("--release", default=modules.ETCD, help="the release of etcd")
    parser.add_argument("--results", type=Path, default=Path("build/h2spec"), help="where h2spec's reports go")
    options = parser.parse_args()
    etcd = modules.programs(options.release)[0] / "etcd"
    theirs = {mode: run([str(etcd)], mode, options.results / f"etcd-{options.release}") for mode in MODES}
    ours = {mode: run(None, mode, options.results / "kvstore") for mode in MODES}
    print(f"\n| h2spec {modules.H2SPEC} | cases | etcd {options.release} passes | kvstore passes |\n|---|---|---|---|")
    for mode in MODES:
        counts = [len(theirs[mode]), sum(theirs[mode].values()), sum(ours[mode].values())]
        note_row("h2spec", ["with TLS" if mode == "tls" else "without TLS"], counts)
        print(f"| {mode} | {' | '.join(map(str, counts))} |")
    missed = [
        f"{mode}: {case}" for mode in MODES for case, passed in theirs[mode].items() if passed and not ours[mode][case]
    ]
    for case in missed:
        print(f"only etcd passes {case}")
    return 1 if missed else 0


def run(program: list[str] | None, mode: str, results: Path) -> dict[str, bool]:
    """Run h2spec on `program`, or on kvstore if None. Return whether each case passed; a skip counts as a failure."""
    report = results / f"{mode}.xml"
    report.unlink(missing_ok=True)
    results.mkdir(parents=True, exist_ok=True)
    h2spec = modules.h2spec()
    (tls_port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(1, Path(folder), program=program)
        (member,) = cluster.members
        member.arguments += [
            f"--listen-client-urls={member.client_url},https://127.0.0.1:{tls_port}",
            "--auto-tls",
            f"--max-concurrent-streams={STREAMS}",
        ]
        port, flags = (tls_port, ["--tls", "--insecure"]) if mode == "tls" else (member.client_port, [])
        # h2spec writes frames one by one, and fails a server that responds before the faulty frame has arrived. The
        # relay makes the frames arrive together.
        with cluster, batching_relay(port) as relayed, report.with_suffix(".log").open("w") as log:
            target = ["--host=127.0.0.1", f"--port={relayed}", *flags]
            command = [h2spec, *target, "--strict", f"--junit-report={report}"]
            subprocess.run(command, stdout=log, stderr=log, check=False)
    cases = {}
    numbers = Counter[str]()
    for section, title, problem in CASE.findall(report.read_text(errors="replace")):
        numbers[section] += 1
        cases[f"{section}/{numbers[section]} {html.unescape(title)}"] = not problem.strip()
    return cases


if __name__ == "__main__":
    sys.exit(main())
