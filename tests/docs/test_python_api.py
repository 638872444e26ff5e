"""docs/reference/python-api.md is current and covers the exported names."""

import re

import pytest

import kvstore.client
import kvstore.tasks
from tools import record_python_api

UNLISTED = {"errors", "txn", "HistoryBudget"}  # two modules and an alias


def test_python_api_page_is_up_to_date() -> None:
    assert record_python_api.PAGE.read_text() == record_python_api.page(), "run `python -m tools.record_python_api`"


@pytest.mark.parametrize("exported", [kvstore.client.__all__, kvstore.tasks.__all__], ids=["client", "tasks"])
def test_every_exported_name_is_listed(exported: list[str]) -> None:
    listed = re.findall(r"^### [\w.]+\.(\w+)$", record_python_api.PAGE.read_text(), re.MULTILINE)
    assert set(exported) - UNLISTED - set(listed) == set()
