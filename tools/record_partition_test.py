"""Records the output and timeline of `make partition-test` for its guide: `python -m tools.record_partition_test`."""

import json
import subprocess
from pathlib import Path

from tests.jepsen.page import picture
from tests.jepsen.record import calls, read
from tools.pages import filled

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "guides" / "jepsen-style-tests.md"
PICTURE = ROOT / "docs" / "images" / "partition-test.svg"


def main() -> None:
    output = subprocess.run(
        ["make", "-s", "partition-test"], stdout=subprocess.PIPE, text=True, check=True, cwd=ROOT
    ).stdout
    results = (ROOT / output.splitlines()[-1]).parent
    report = json.loads((results / "report.json").read_text())
    PICTURE.write_text(picture(report, calls(read(results / "history.jsonl"))))
    PAGE.write_text(filled(PAGE, "run", f"```console\n$ make partition-test\n{output}```"))


if __name__ == "__main__":
    main()
