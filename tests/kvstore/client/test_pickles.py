"""A result that an earlier release has pickled loads with all of today's fields."""

import dataclasses
import pickle
import re
import subprocess
import sys

import pytest

from tests.support.builds import ROOT, build_of, commit_of

# Pickles an instance of each dataclass that these modules offer. Each field has its own name as its value.
PICKLE_ALL = """
import dataclasses, importlib, pickle, sys

results = []
for name in "client client.types client.auth client.history client.quotas client.tasks client.topics tasks".split():
    try:
        module = importlib.import_module(f"kvstore.{name}")
    except ModuleNotFoundError:
        continue
    for kind in [getattr(module, name) for name in dir(module) if name in sys.argv]:
        if dataclasses.is_dataclass(kind):
            values = {field.name: field.name for field in dataclasses.fields(kind)}
            results.append((kind(**values), values))
pickle.dump(results, sys.stdout.buffer)
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", ["59e664d", "e29df08", "099fef2", "62fce67", "2dfad5a9", "786f80fd", "446ef5fa"])
def test_pickled_results_of_a_release_get_the_defaults_of_newer_fields(release: str) -> None:
    try:
        build = build_of(commit_of(release))
    except OSError as error:
        pytest.skip(f"machine limit: {error}")
    public_names = re.findall(r"(?m)^### .*\.(\w+)$", (ROOT / "docs/reference/python-api.md").read_text())
    results = pickle.loads(subprocess.check_output([sys.executable, "-c", PICKLE_ALL, *public_names], cwd=build))
    assert len(results) > 10
    for result, values in results:
        kind = type(result)
        missing = [field.name for field in dataclasses.fields(kind) if not hasattr(result, field.name)]
        assert not missing, f"{kind.__name__} needs @accepts_older_pickles"
        assert result == kind(**values)
