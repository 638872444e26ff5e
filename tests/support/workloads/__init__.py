"""Programs as users write them, each with its check. The simulator and fault injection both run them.

To add one, write NAME.py with a subclass of `Workload` (base.py), and add NAME to the list below.
"""

from importlib import import_module
from typing import Final

from tests.support.workloads.base import Workload

NAMES: Final = (
    "writes",
    "counters",
    "ledger",
    "locks",
    "watches",
    "subscriptions",
    "unread",
    "access",
    "tasks",
    "operator",
    "workflows",
    "interruptions",
    "deploys",
)


def load(name: str, package: str = __name__) -> type[Workload]:
    classes = [value for value in vars(import_module(f"{package}.{name}")).values() if isinstance(value, type)]
    for workload in classes:
        if issubclass(workload, Workload) and getattr(workload, "name", "") == name:
            return workload
    raise LookupError(f'{package}.{name} has no Workload with name = "{name}"')
