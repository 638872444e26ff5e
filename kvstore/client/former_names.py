"""Lets programs import modules and classes of `kvstore.client` and `kvstore.tasks` by their names in version 0.2."""

import importlib
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

from kvstore.client.lazy import load_submodule

# The modules that have moved since version 0.2, by their former names.
CURRENT_NAMES: Final = {
    "kvstore.client.attempts": "kvstore.client.calls.attempts",
    "kvstore.client.blocking": "kvstore.client.background_loop",
    "kvstore.client.call_context": "kvstore.client.calls.context",
    "kvstore.client.claims": "kvstore.client.recipes.lock_queue",
    "kvstore.client.completions": "kvstore.client.tasks.completions",
    "kvstore.client.credentials": "kvstore.client.calls.credentials",
    "kvstore.client.direct_gets": "kvstore.client.sync.direct_gets",
    "kvstore.client.election": "kvstore.client.recipes.election",
    "kvstore.client.endpoints": "kvstore.client.calls.endpoints",
    "kvstore.client.erasure": "kvstore.client.history.erasure",
    "kvstore.client.failures": "kvstore.client.topics.failures",
    "kvstore.client.gaps": "kvstore.client.topics.gaps",
    "kvstore.client.hedge": "kvstore.client.calls.hedge",
    "kvstore.client.idempotency": "kvstore.client.calls.idempotency",
    "kvstore.client.inbox": "kvstore.client.topics.inbox",
    "kvstore.client.keyed_write": "kvstore.client.calls.keyed_write",
    "kvstore.client.lock": "kvstore.client.recipes.lock",
    "kvstore.client.lock_queue": "kvstore.client.recipes.lock_queue",
    "kvstore.client.parking": "kvstore.client.background_loop",
    "kvstore.client.session": "kvstore.client.recipes.session",
    "kvstore.client.subscriber": "kvstore.client.topics.ordered.subscriber",
    "kvstore.client.subscription_attempts": "kvstore.client.topics.ordered.attempts",
    "kvstore.client.subscription_loops": "kvstore.client.topics.ordered.loops",
    "kvstore.client.subscription_options": "kvstore.client.topics.options",
    "kvstore.client.subscription_reader": "kvstore.client.topics.ordered.reader",
    "kvstore.client.subscription_redelivery": "kvstore.client.topics.ordered.redelivery",
    "kvstore.client.subscription_session": "kvstore.client.topics.session",
    "kvstore.client.subscription_turn": "kvstore.client.topics.ordered.turn",
    "kvstore.client.task_groups": "kvstore.client.tasks.groups",
    "kvstore.client.throttling": "kvstore.client.topics.throttling",
    "kvstore.client.work": "kvstore.client.tasks.work",
    "kvstore.tasks.call": "kvstore.tasks.attempt.call",
    "kvstore.tasks.child": "kvstore.tasks.processes.child",
    "kvstore.tasks.child_main": "kvstore.tasks.processes.child_main",
    "kvstore.tasks.child_output": "kvstore.tasks.processes.child_output",
    "kvstore.tasks.codec": "kvstore.common.codec",
    "kvstore.tasks.codec.models": "kvstore.common.codec.models",
    "kvstore.tasks.codec.signature": "kvstore.tasks.signature",
    "kvstore.tasks.group_results": "kvstore.tasks.attempt.group_results",
    "kvstore.tasks.guard": "kvstore.tasks.processes.guard",
    "kvstore.tasks.job": "kvstore.tasks.worker.job",
    "kvstore.tasks.keeper": "kvstore.tasks.processes.keeper",
    "kvstore.tasks.keeper_main": "kvstore.tasks.processes.keeper_main",
    "kvstore.tasks.linger": "kvstore.tasks.worker.job",
    "kvstore.tasks.log_context": "kvstore.tasks.attempt.log_context",
    "kvstore.tasks.models": "kvstore.common.codec.models",
    "kvstore.tasks.outcome": "kvstore.tasks.attempt.outcome",
    "kvstore.tasks.reporter": "kvstore.tasks.worker.reporter",
    "kvstore.tasks.runner": "kvstore.tasks.worker.runner",
    "kvstore.tasks.signals": "kvstore.tasks.attempt.signals",
    "kvstore.tasks.stand_in": "kvstore.tasks.processes.stand_in",
    "kvstore.tasks.task_log": "kvstore.tasks.worker.task_log",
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
            return load_submodule(module, name)
        return importlib.import_module("kvstore.client").Client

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
