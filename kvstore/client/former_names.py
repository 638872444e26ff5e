"""Lets programs import modules and classes of `kvstore.client` and `kvstore.tasks` by their names in version 0.2."""

import importlib
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

# For each subpackage, the modules that version 0.2 had directly in `client` or `tasks`. A renamed module is written as
# "former name=name".
_MOVED: Final = {
    "client.blocking": "background_loop direct_gets parking",
    "client.calls": "attempts call_context=context credentials endpoints hedge idempotency keyed_write",
    "client.history": "erasure",
    "client.recipes": "claims=lock_queue election lock lock_queue session",
    "client.tasks": "completions task_groups=groups work",
    "client.topics": "failures gaps inbox subscription_options=options subscription_session=session throttling",
    "client.topics.ordered": "subscriber subscription_attempts=attempts subscription_loops=loops "
    "subscription_reader=reader subscription_redelivery=redelivery subscription_turn=turn",
    "tasks.attempt": "call group_results log_context outcome signals",
    "tasks.processes": "child child_main child_output guard keeper keeper_main stand_in",
    "tasks.worker": "job linger=job reporter runner task_log",
}
CURRENT_NAMES: Final = {
    f"kvstore.{folder.partition('.')[0]}.{name.partition('=')[0]}": f"kvstore.{folder}.{name.rpartition('=')[2]}"
    for folder, names in _MOVED.items()
    for name in names.split()
} | {
    "kvstore.tasks.codec": "kvstore.common.codec",
    "kvstore.tasks.models": "kvstore.common.codec.models",
    "kvstore.tasks.codec.models": "kvstore.common.codec.models",
    "kvstore.tasks.codec.signature": "kvstore.tasks.signature",
}
# The former base classes of `Client`, by module. Each of these names is an alias of `Client`.
CLIENT_ALIASES: Final = {
    "kvstore.client.history": "HistoryClient",
    "kvstore.client.history.erasure": "ErasureClient",
    "kvstore.client.kv": "KvClient",
    "kvstore.client.quotas": "QuotaClient",
    "kvstore.client.topics": "TopicClient",
}


def client_alias(module: str) -> Callable[[str], Any]:
    """Return a module `__getattr__` that resolves the module's `Client` alias lazily, to avoid an import cycle."""

    def find(name: str) -> Any:
        if name != CLIENT_ALIASES[module]:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return importlib.import_module("kvstore.client.client").Client

    return find


class FormerNames:
    """An import hook that resolves an old module name to the current module object, so patches affect both names."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        loader: Any = self
        return ModuleSpec(name, loader) if name in CURRENT_NAMES else None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(CURRENT_NAMES[module.__name__])
