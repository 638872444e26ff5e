"""docs/reference/settings.md lists exactly the settings that the code defines."""

import importlib.util
import re
from pathlib import Path
from types import ModuleType

from kvstore.settings.flags import SETTINGS

ROOT = Path(__file__).parents[3]


def recorder() -> ModuleType:
    spec = importlib.util.spec_from_file_location("record_settings", ROOT / "tools" / "record_settings.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_settings_page_is_up_to_date() -> None:
    module = recorder()
    assert module.PAGE.read_text() == module.page(), "run `python -m tools.record_settings`"


def test_each_setting_is_listed_once() -> None:
    module = recorder()
    rows = re.findall(r"^\| `([a-z0-9-]+)` \|", module.served() + module.of_etcd(), re.MULTILINE)
    ignored = re.findall(r"`([a-z0-9-]+)`", module.ignored())
    assert sorted(rows + ignored) == sorted(SETTINGS)
