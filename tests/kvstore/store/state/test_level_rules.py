"""Each rule in level_rules.py begins at its feature level, neither earlier nor later."""

import pytest

from tests.kvstore.store.state.level_rules import RULES, holds


@pytest.mark.plain_only("it lowers limits that compiled code has inlined")
@pytest.mark.parametrize(("rule", "level"), RULES.items())
async def test_rule_begins_at_its_level(rule, level):
    assert not await holds(rule, level - 1)
    assert await holds(rule, level)
