"""Checks that the targets of the guided fuzzer still match the parsers: each must accept its seeds.

Needs no atheris.
"""

from importlib.util import find_spec

import pytest

from tests.kvstore.fuzz.guided import targets


@pytest.mark.parametrize("name", targets.NAMES)
def test_fuzz_target_accepts_its_seed_inputs(name: str) -> None:
    target = targets.load(name)
    for seed in target.seeds():
        assert target.check(seed), seed
    for cut in (b"", seed[: len(seed) // 2], seed[1:]):
        target.check(cut)


@pytest.mark.parametrize("name", targets.NAMES)
def test_modules_that_guide_a_fuzz_target_exist(name: str) -> None:
    assert [module for module in targets.load(name).MODULES if find_spec(module) is None] == []
