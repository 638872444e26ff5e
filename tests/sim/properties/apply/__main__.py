"""python -m tests.sim.properties.apply FIRST..LAST, or --minutes M for new seeds. Exit code 1 if there is a finding."""

import argparse
import multiprocessing
import random
import resource
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from tests.sim.properties.apply.run import STEPS, Run

MEMORY_BYTES = 2 << 30  # a member's limit in the Helm chart; here it also covers the followers and the generator
SEED_SECONDS = 300  # the CPU time limit of one seed


def _play(seed: int, steps: int, folder: str, results: Connection) -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    resource.setrlimit(resource.RLIMIT_CPU, (SEED_SECONDS, SEED_SECONDS))
    run = Run(seed, Path(folder))
    finding = ""
    try:
        run.play(steps)
    except Exception as error:
        finding = f"{type(error).__name__}: {error}\n{traceback.format_exc()[-4000:]}"
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
    results.send((run.store, run.counts, finding, memory, run.step_seconds))


def play(seed: int, steps: int) -> tuple[str, Counter[str], str, int, float]:
    """Run a seed in a child process.

    Return the kind of store, the counts, the finding or "", the peak memory in MiB, and the seconds of the longest
    step.
    """
    context = multiprocessing.get_context("fork")
    results, sending = context.Pipe(duplex=False)
    with tempfile.TemporaryDirectory(prefix="apply-") as folder, results:
        process = context.Process(target=_play, args=(seed, steps, folder, sending))
        process.start()
        sending.close()
        try:
            return results.recv()
        except EOFError:
            process.join()
            return "?", Counter(), f"the process ended with code {process.exitcode}: out of memory or time", 0, 0.0
        finally:
            process.kill()
            process.join()


def _seeds(options: argparse.Namespace) -> Iterator[int]:
    end = time.monotonic() + 60 * options.minutes
    while time.monotonic() < end:
        yield random.SystemRandom().randrange(10**6, 10**9)
    if not options.minutes:
        first, _, last = options.seeds.partition("..")
        yield from range(int(first), int(last or first) + 1)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.properties.apply", description=__doc__)
    parser.add_argument("seeds", nargs="?", default="1..6", help="SEED or FIRST..LAST")
    parser.add_argument("--minutes", type=float, default=0, help="instead, try new seeds for so long")
    parser.add_argument("--steps", type=int, default=STEPS, help="rounds of requests for each seed")
    parser.add_argument("--stop", action="store_true", help="stop at the first finding")
    options = parser.parse_args(arguments)
    totals: Counter[str] = Counter()
    peak = 0
    longest = 0.0
    for seed in _seeds(options):
        store, counts, finding, memory, step = play(seed, options.steps)
        totals += counts + Counter(seeds=1, findings=int(bool(finding)))
        peak = max(peak, memory)
        longest = max(longest, step)
        if finding:
            print(f"seed {seed} store {store} hash 0 {finding}", flush=True)
            if options.stop:
                break
    methods = sorted({name.split()[0] for name in totals if " " in name})
    print("accepted/refused:", ", ".join(f"{m} {totals[f'{m} accepted']}/{totals[f'{m} refused']}" for m in methods))
    requests = sum([count for name, count in totals.items() if " " in name])
    print(
        f"{totals['seeds']} seeds, {requests} requests, {totals['entries']} entries, "
        f"{totals['comparisons']} comparisons, at most {peak} MiB and {longest:.2f} s for a step, "
        f"{totals['findings']} findings"
    )
    return 1 if totals["findings"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
