"""An edit of the previous release's manual needs an upgrade step of the unreleased version."""

from pathlib import Path

import pytest

from tools.previous_manual.edits import parse_edits, upgrade_steps

CHANGELOG = """# Changelog

## Unreleased

### Upgrade steps

- Rename `a`
  to `b`.
- Rename `c` to `d`.

### Fixes

- A fix.

## 0.2.0

### Upgrade steps

- An earlier step.
"""
STEPS = upgrade_steps(CHANGELOG, "0.2.0")
EDIT = '[[edit]]\nstep = "{}"\nfile = "page.md"\nold = "a()"\nnew = "b()"\ntest = "test_page.py"'


def test_edit_that_names_a_step_changes_exactly_one_place(tmp_path: Path) -> None:
    [edit] = parse_edits(EDIT.format("Rename `a` to `b`"), STEPS)
    page = tmp_path / "page.md"
    page.write_text("print(a())")
    edit.make(tmp_path)
    assert page.read_text() == "print(b())"

    for text in ("b()", "a() + a()"):
        page.write_text(text)
        with pytest.raises(ValueError, match="exactly once"):
            edit.make(tmp_path)


@pytest.mark.parametrize("step", ["", "Rename", "A fix", "An earlier step", "No such step"])
def test_edit_is_refused_unless_it_names_one_unreleased_step(step: str) -> None:
    with pytest.raises(ValueError, match="exactly one unreleased upgrade step"):
        parse_edits(EDIT.format(step), STEPS)
