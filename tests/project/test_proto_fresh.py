"""Tests that the checked-in generated code matches what proto/generate.py produces from the .proto files."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def generated(root: Path) -> dict[str, str]:
    return {
        str(f.relative_to(root)): f.read_text() for p in ("raft", "kvstore") for f in (root / p / "pb").glob("*_pb2*")
    }


@pytest.mark.slow
def test_generated_code_is_up_to_date(tmp_path: Path) -> None:
    subprocess.run([sys.executable, str(ROOT / "proto" / "generate.py"), str(tmp_path)], check=True, timeout=100)
    made = generated(tmp_path)
    checked_in = generated(ROOT)
    assert len(made) > 10
    assert sorted(made) == sorted(checked_in), "files come or go: run `make proto`"
    stale = [name for name, text in made.items() if checked_in[name] != text]
    if stale:
        pytest.fail(f"run `make proto`: {', '.join(stale)}")
