"""Fuzz each parser for some minutes of CPU time, and print a table. Exits with 1 if there is a finding.

The corpus stays for later runs.
"""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.kvstore.fuzz.guided.targets import NAMES
from tests.kvstore.fuzz.guided.worker import read_result, save_finding, update_result
from tests.support.figures import note_failure, note_row
from tests.support.outside_programs import installed


def findings(folder: Path) -> list[Path]:
    return sorted(folder.glob("findings/*.txt"))


def prepare(folder: Path) -> None:
    """Discard the last run's results. Inputs that failed move to the corpus, to be checked again."""
    for part in ("corpus", "findings"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    for report in findings(folder):
        data = report.with_suffix("")
        data.replace(folder / "corpus" / hashlib.sha1(data.read_bytes()).hexdigest())
        report.unlink()
    commit = subprocess.run(["git", "describe", "--always", "--dirty"], capture_output=True, text=True, check=False)
    update_result(folder, commit=commit.stdout.strip(), seconds=0, inputs=0, lines=0, reached=0)


def work(name: str, folder: Path, *arguments: str) -> None:
    """Run a worker. If it does not exit normally, the input that it was checking is a finding."""
    command = [sys.executable, "-m", "tests.kvstore.fuzz.guided.worker", name, str(folder), *arguments]
    (folder / "current").write_bytes(b"")
    path = folder / ("fuzz.log" if arguments else "replay.log")
    with path.open("w") as log:
        code = subprocess.run(command, stdout=log, stderr=log, check=False).returncode
    if code:
        text = path.read_text(errors="replace")[-5000:]
        save_finding(folder, f"exit{code}", (folder / "current").read_bytes(), text)


def row(folder: Path) -> str:
    result = read_result(folder)
    reached = f"{result['reached']:,} of {result['lines']:,}" if result["lines"] else ""
    corpus = len(list((folder / "corpus").iterdir()))
    cells = (
        f"`{folder.name}`",
        result["commit"],
        f"{result['seconds'] / 60:.1f}",
        f"{result['inputs']:,}",
        f"{corpus:,}",
    )
    return f"| {' | '.join(cells)} | {reached} | {len(findings(folder))} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="tests.kvstore.fuzz.guided", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"default: all of {', '.join(NAMES)}")
    parser.add_argument(
        "--minutes", type=float, default=20, help="for each target; with 0, the corpus is only replayed"
    )
    parser.add_argument("--corpora", type=Path, help="add the corpora of another checkout's build/fuzz first")
    parser.add_argument("--seed", type=int, default=0, help="by default, the fuzzer draws one")
    options = parser.parse_args()
    if unknown := set(options.targets) - set(NAMES):
        parser.error(f"{', '.join(sorted(unknown))}: the targets are {', '.join(NAMES)}")
    if options.minutes:
        os.environ["PYTHONPATH"] = str(installed("atheris"))
    folders = [Path("build/fuzz", name) for name in options.targets or NAMES]
    print("| target | commit | minutes | inputs | corpus | lines reached | findings |\n|---|---|--:|--:|--:|--:|--:|")
    for folder in folders:
        prepare(folder)
        if options.corpora:
            shutil.copytree(options.corpora / folder.name / "corpus", folder / "corpus", dirs_exist_ok=True)
        try:
            if options.minutes:
                work(folder.name, folder, str(60 * options.minutes), str(options.seed))
            work(folder.name, folder)
        finally:
            if findings(folder):
                note_failure(folder.name)
        result = read_result(folder)
        cells = [round(result["seconds"] / 60), result["inputs"], len(findings(folder))]
        note_row("fuzz", [f"`{folder.name}`"], cells)
        print(row(folder), flush=True)
    reports = [report for folder in folders for report in findings(folder)]
    for report in reports:
        print(f"finding: {report}")
    sys.exit(bool(reports))


if __name__ == "__main__":
    main()
