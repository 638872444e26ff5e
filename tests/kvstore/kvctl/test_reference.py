"""docs/reference/kvctl.md is generated from the help texts, and must be current."""

import re

from kvstore.kvctl.main import ALIASES, GROUPS, SUBCOMMANDS
from tools import record_kvctl


def test_kvctl_reference_page_is_up_to_date() -> None:
    assert record_kvctl.PAGE.read_text() == record_kvctl.page(), "run `python -m tools.record_kvctl`"


def test_every_subcommand_has_one_section_and_aliases_have_none() -> None:
    text = record_kvctl.PAGE.read_text()
    headings = re.findall(r"^##+ kvctl (.*)$", text, re.MULTILINE)
    assert sorted(headings) == sorted([*SUBCOMMANDS, *GROUPS, "snapshot restore"])
    assert all(f"| `{alias}` | `{path}` |" in text for alias, path in ALIASES.items())
