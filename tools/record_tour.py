"""Records docs/images/tour.svg from a real run of `kvstore local --tour`: `python tools/record_tour.py`.

The picture shows exactly what the programs print, with colours, and without the path of the virtual environment.
"""

import io
import subprocess
import sys
from pathlib import Path

from rich.console import Console
from rich.text import Text

IMAGES = Path(__file__).parents[1] / "docs" / "images"
BIN = Path(sys.executable).parent
COLUMNS = 144


def record() -> str:
    """Run the tour and return its output."""
    command = [str(BIN / "kvstore"), "local", "--size", "3", "--tour"]
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=True,
        cwd=IMAGES.parents[1],
        timeout=120,
    )
    prefixes = (
        [f"{BIN}/", f"{BIN.relative_to(IMAGES.parents[1])}/"] if BIN.is_relative_to(IMAGES.parents[1]) else [f"{BIN}/"]
    )
    text = done.stdout
    for prefix in prefixes:
        text = text.replace(f"$ {prefix}", "$ ")
    return text.strip("\n")


def styled(line: str) -> Text:
    if line.startswith("$ "):
        return Text(line, "bold cyan")
    if line[:1].isdigit() and line[1:3] == ". ":
        return Text(line, "bold yellow")
    return Text(line)


def main() -> None:
    text = record()
    console = Console(record=True, width=COLUMNS, file=io.StringIO(), force_terminal=True, color_system="truecolor")
    console.print("$ make run", style="bold cyan", highlight=False)
    for line in text.splitlines():
        console.print(styled(line), highlight=False, overflow="fold")
    console.save_svg(str(IMAGES / "tour.svg"), title="make run")
    print(f"wrote {IMAGES / 'tour.svg'}, {len(text.splitlines())} lines")


if __name__ == "__main__":
    main()
