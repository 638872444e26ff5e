"""The tables from which `App(defaults=...)` takes its options.

A released table never changes. A safer default is a new option, which is off here and on in the next release's table.
"""

from dataclasses import dataclass, replace
from typing import Final

from kvstore.client.durations import InvalidOption
from kvstore.tasks.options import checked_flag


@dataclass(frozen=True, slots=True)
class Behaviour:
    """The options of `App` that a table sets, with the values that they have without one."""

    strict_workflows: bool = False
    must_commit: bool = False
    wait_for_steps: bool = False
    refuse_late_writes: bool = False
    declared_limits: bool = False
    strict_json: bool = False


_TABLE_0_6: Final = Behaviour(strict_workflows=True, must_commit=True, wait_for_steps=True, refuse_late_writes=True)
TABLES: Final = {
    "0.6": _TABLE_0_6,
    "0.7": replace(_TABLE_0_6, declared_limits=True, strict_json=True),
}


def chosen_behaviour(defaults: str | None, **options: bool | None) -> Behaviour:
    """Return the table named `defaults`, overridden by the options that are not None."""
    if defaults is None:
        table = Behaviour()
    elif isinstance(defaults, str) and defaults in TABLES:
        table = TABLES[defaults]
    else:
        names = " or ".join(map(repr, TABLES))
        raise InvalidOption(f"defaults must be the text {names} in this version of kvstore, not {defaults!r:.200}")
    explicit = {option: checked_flag(option, value) for option, value in options.items() if value is not None}
    return replace(table, **explicit)
