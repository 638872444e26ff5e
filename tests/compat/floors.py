"""`python -m tests.compat.floors`: run the tests of each extra on the oldest versions that pyproject.toml allows."""

import argparse
import subprocess
import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).parents[2]
TESTS = {
    "celery": "tests/kvstore/contrib/celery",
    "django": "tests/kvstore/contrib/test_django.py",
    "eventsourcing": "tests/kvstore/contrib/test_eventsourcing.py",
    "keyvalue": "tests/kvstore/contrib/test_stores.py",
    "langgraph": "tests/kvstore/contrib/test_stores.py",
    "limits": "tests/kvstore/contrib/test_limits.py",
    "pydantic-ai": "tests/kvstore/contrib/test_pydantic_ai.py",
    "s3": "tests/kvstore/operations/backup/test_bucket.py",
    "srv": "tests/kvstore/test_discovery.py",
    "tracing": "tests/kvstore/member/test_tracing.py",
}
# These are installed with an extra, because their versions must fit its floor.
COMPANIONS = {
    "celery": ["kombu==5.3.0"],
    "langgraph": ["langgraph"],
    "tracing": ["protobuf>=6.31", "grpcio-health-checking", "grpcio-reflection"],
}


def floor_of(text: str) -> str:
    """Return "celery==5.3" for "celery>=5.3,<6"."""
    requirement = Requirement(text)
    [version] = [bound.version for bound in requirement.specifier if bound.operator == ">="]
    return f"{requirement.name}=={version}"


def passes(extra: str, requirements: list[str]) -> bool:
    packages = [*map(floor_of, requirements), *COMPANIONS.get(extra, [])]
    print(f"{extra}:", *packages, flush=True)
    command = [Path(sys.executable).with_name("uv"), "run", "--quiet", "--no-project", f"--python={sys.executable}"]
    command += [f"--with={package}" for package in packages]
    command += ["python", "-m", "pytest", "--tb=short", "-m", "not long", TESTS[extra]]
    return subprocess.call(command, cwd=ROOT) == 0


def main() -> int:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("extras", nargs="*", default=sorted(extras.keys() - {"build", "dev"}))
    failed = [extra for extra in parser.parse_args().extras if not passes(extra, extras[extra])]
    print("failed:", ", ".join(failed) or "none")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
