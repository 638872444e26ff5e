"""Writes deploy/kubernetes.yaml, the chart rendered with its default values, for users who do not use Helm.

The file's first line holds a digest of the chart and of the rest of the file. A test can therefore detect, without
helm, that only one of the two has changed.
"""

import hashlib
import subprocess
from pathlib import Path
from typing import Final

CHART: Final = Path(__file__).parents[1] / "deploy" / "chart"
MANIFESTS: Final = Path(__file__).parents[1] / "deploy" / "kubernetes.yaml"
HEAD: Final = "# Written by `make manifests` from chart/ "


def head(manifests: str) -> str:
    files = sorted(file for file in CHART.rglob("*") if file.is_file())
    parts = [part for file in files for part in (str(file.relative_to(CHART)).encode(), file.read_bytes())]
    digests = [hashlib.sha256(part).digest() for part in [*parts, manifests.encode()]]
    return f"{HEAD}{hashlib.sha256(b''.join(digests)).hexdigest()[:16]}\n"


if __name__ == "__main__":
    command = ["helm", "template", "kvstore", str(CHART), "--no-hooks"]
    text = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    MANIFESTS.write_text(head(text) + text)
