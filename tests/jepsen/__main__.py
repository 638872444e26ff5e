"""python -m tests.jepsen: runs a workload under faults and checks the history.

It prints one line per verdict, and writes the history and a report below --out. Exit codes: 0 if all verdicts pass, 1
if one does not, 2 if the harness failed, and 3 if this machine cannot run the test.
"""

import argparse
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from bench.builds import update_compiled
from tests.jepsen.backends import AUTO, BACKENDS, choose
from tests.jepsen.breaking import FAULT_SECONDS
from tests.jepsen.engine import EngineError, chosen_build
from tests.jepsen.faults import FAULTS, NEMESES
from tests.jepsen.guard import ROOT
from tests.jepsen.mutants.case import planted, read_cases
from tests.jepsen.network import NetworkError
from tests.jepsen.probe import describe, probe
from tests.jepsen.run import SERVERS, HarnessError, Options, Run, too_small
from tests.jepsen.workloads import CLIENTS, programs_of
from tests.support.workloads import NAMES, load

HARNESS_FAILED = 2
CANNOT = 3
BUGS = {case.name: case for case in read_cases()}
CHOICES = f"one of {', '.join(CLIENTS)}, or some of {','.join(NAMES)}"


def workload(text: str) -> str:
    for name in programs_of(text):
        if name not in NAMES:
            raise argparse.ArgumentTypeError(f"cannot run {text}; use {CHOICES}")
        if conditions := load(name).requires:
            raise argparse.ArgumentTypeError(f"{name} needs {', '.join(conditions)}, so only the simulator runs it")
    return text


def nemeses(text: str) -> tuple[str, ...]:
    names = tuple(FAULTS) if text == "all" else tuple(name for name in text.split(",") if name not in {"", "none"})
    for name in names:
        if name not in NEMESES:
            raise argparse.ArgumentTypeError(f"unknown nemesis {name}; use all, none, or some of {', '.join(NEMESES)}")
    return names


def bounds(text: str) -> tuple[float, float]:
    least, most = map(float, text.split(","))
    return least, most


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.jepsen", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--backend", choices=[AUTO, *BACKENDS], default=AUTO, help="auto: the first available")
    parser.add_argument("--workload", type=workload, default="register", help=CHOICES)
    parser.add_argument("--nemesis", type=nemeses, default="all", help=f"all, none, or some of {','.join(NEMESES)}")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--time", type=float, default=60.0, help="seconds under faults")
    parser.add_argument("--members", type=int, default=5)
    parser.add_argument("--clients", type=int, default=15)
    parser.add_argument("--rate", type=float, default=300.0, help="total operations per second")
    parser.add_argument("--operations", type=int, default=0, help="stop after this many; --time is then a limit")
    parser.add_argument("--turns", type=int, default=0, help="go on until each fault was injected this often")
    parser.add_argument("--tested", type=nemeses, default="", help="faults whose self-test is skipped")
    parser.add_argument("--out", type=Path, default=ROOT / "build" / "jepsen")
    parser.add_argument("--fault-seconds", type=bounds, default=FAULT_SECONDS, help="duration of a fault: MIN,MAX")
    parser.add_argument("--server", choices=SERVERS, default=SERVERS[0])
    parser.add_argument("--bug", choices=BUGS, help="plant this bug in the members, so that a verdict should fail")
    parser.add_argument("--cluster-key", action="store_true", help="use TLS and users; only for register")
    parser.add_argument("--probe", action="store_true", help="only list this machine's capabilities")
    given = parser.parse_args(arguments)
    if given.bug and given.server != SERVERS[0]:
        parser.error(f"a bug cannot be planted in {given.server}")
    if given.cluster_key and (given.workload, given.server) != ("register", SERVERS[0]):
        parser.error("--cluster-key works only with the workload register on kvstore")
    if given.nemesis != tuple(FAULTS):  # with `all`, the run lists such faults as skipped
        for name, why in too_small(given.nemesis, given.members).items():
            parser.error(f"the nemesis {name} {why}, but --members is {given.members}")
    return given


def give_to_user(path: Path) -> None:
    """Make the results belong to the user who called sudo, whose `make clean` could not remove them otherwise."""
    if user := os.environ.get("SUDO_UID"):
        subprocess.run(["chown", "-R", f"{user}:{os.environ['SUDO_GID']}", path], check=False)


def main(arguments: list[str]) -> int:
    given = parse(arguments)
    found = probe()
    if given.probe:
        print(f"this machine can do:\n{describe(found)}")
        return 0
    backend = choose(given.backend, found)
    if backend is None:
        return CANNOT
    if (backend, chosen_build()) == ("netns", "compiled"):
        update_compiled()
    options = Options(
        given.workload,
        given.nemesis,
        given.seed,
        given.time,
        given.members,
        given.clients,
        given.rate,
        backend,
        server=given.server,
        fault_seconds=given.fault_seconds,
        operations=given.operations,
        turns=given.turns,
        tested=given.tested,
        cluster_key=given.cluster_key,
    )
    other = "" if given.server == SERVERS[0] else f"{given.server}-"
    if given.bug:
        other = "bug-"
    name = given.workload.partition(",")[0]  # the paths of the members' sockets must be short
    path = given.out.resolve() / f"{other}{name}-{given.seed}"  # members may run in another directory
    try:
        with ExitStack() as stack:
            stack.callback(give_to_user, path)
            if given.bug:
                print(f"bug       {BUGS[given.bug].bug}", flush=True)
                options = stack.enter_context(planted(BUGS[given.bug], options))
            code = Run(options, path).run()
    except (HarnessError, NetworkError, EngineError, AssertionError, subprocess.TimeoutExpired) as error:
        print(f"HARNESS   {type(error).__name__}: {error}")
        return HARNESS_FAILED
    shown = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
    print(f"{'pass' if code == 0 else 'FAIL'}: {options.command}\n{shown}/report.html")
    return code


if __name__ == "__main__":
    for number in (
        signal.SIGINT,
        signal.SIGTERM,
    ):  # SIGINT too, because a shell makes its background jobs ignore it
        signal.signal(number, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
