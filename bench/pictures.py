"""`python -m bench.pictures`: redraws the manual's picture from the soak run in bench/results."""

from pathlib import Path
from typing import Final

from PIL import Image  # matplotlib depends on it

from bench import publish, report, soak
from bench.builds import CHECKOUT

IMAGES: Final = CHECKOUT / "docs/images"
PALETTE_COLORS: Final = 64  # a palette makes the files several times smaller


def draw(folder: Path = IMAGES) -> list[Path]:
    [soak_run] = publish.FOLDER.glob("*-soak.jsonl")
    paths = soak.draw(report.read(soak_run), folder)
    for path in paths:
        with Image.open(path) as image:
            reduced = image.convert("RGB").quantize(PALETTE_COLORS, Image.Quantize.MAXCOVERAGE)
        reduced.save(path, optimize=True)
    return paths


if __name__ == "__main__":
    print(*draw(), sep="\n")
