"""`python -m tests.evidence.cases COMMAND...`: runs the outside cases, and notes those that are wrong or skipped."""

import subprocess
import sys

from tests.support.figures import note_failure, note_missing


def main(command: list[str]) -> int:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace") as cases:
        for line in cases.stdout:
            print(line, end="")
            match line.partition(":")[0].split():
                case ["WRONG", name]:
                    note_failure(name)
                case ["skipped", name]:
                    note_missing(name)
    return cases.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
