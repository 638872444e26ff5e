"""No name that the manual mentions leaves the code unnoticed."""

import pytest

from tools import record_public_names as public_names


@pytest.mark.plain_only("`inspect` cannot read the signatures of some compiled functions")
def test_list_of_public_names_is_up_to_date() -> None:
    advice = (
        "run `python -m tools.record_public_names`; a released name that goes needs an upgrade step in CHANGELOG.md"
    )
    assert public_names.FILE.read_text() == public_names.text(), advice
