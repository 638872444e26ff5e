"""`python -m tests.evidence.cases BIN PROGRAM NAME...`: runs the outside cases, and notes the wrong and skipped ones.

The cases that skip themselves in this environment run in another one, whose programs are in the folder BIN.
"""

import os
import subprocess
import sys

from tests.support.figures import note_failure, note_missing


def run(command: list[str], **variables: str) -> tuple[int, list[str]]:
    """Return the exit code, and the names of the skipped cases."""
    skipped = []
    environment = os.environ | variables
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace", env=environment) as cases:
        for line in cases.stdout:
            print(line, end="")
            match line.partition(":")[0].split():
                case ["WRONG", name]:
                    note_failure(name)
                case ["skipped", name]:
                    skipped.append(name)
    return cases.returncode, skipped


def main(other_bin: str, program: str, *names: str) -> int:
    code, skipped = run([program, *names])
    if not skipped:
        return code
    other_code, missing = run([program, *skipped], BIN=other_bin)
    for name in missing:
        note_missing(name)
    # The program also exits with 1 if it has skipped all cases, which is no failure.
    return code if missing == skipped else code or other_code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
