"""The targets of `make fuzz` fit today's parsers: each accepts its seeds. This needs no atheris."""

import pytest

from tests.fuzz.guided import targets


@pytest.mark.parametrize("name", targets.NAMES)
def test_seeds_are_accepted(name: str) -> None:
    target = targets.load(name)
    for seed in target.seeds():
        assert target.check(seed), seed
    for cut in (b"", seed[: len(seed) // 2], seed[1:]):
        target.check(cut)
