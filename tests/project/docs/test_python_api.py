"""docs/reference/python-api.md is current and covers the exported names."""

import re
from types import ModuleType

import pytest

import kvstore.client
import kvstore.tasks
from kvstore.tasks import workflows
from kvstore.tasks.workflows import sync
from tools import record_python_api

UNLISTED = {"errors", "txn", "HistoryBudget", "WorkflowFunction"}  # two modules, an alias, and a TaskFunction


def test_python_api_page_is_up_to_date() -> None:
    assert record_python_api.PAGE.read_text() == record_python_api.page(), "run `python -m tools.record_python_api`"


@pytest.mark.parametrize("module", [kvstore.client, kvstore.tasks, workflows, sync], ids=lambda module: module.__name__)
def test_every_exported_name_is_listed(module: ModuleType) -> None:
    listed = re.findall(r"^### [\w.]+\.(\w+)$", record_python_api.PAGE.read_text(), re.MULTILINE)
    assert set(module.__all__) - UNLISTED - set(listed) == set()
