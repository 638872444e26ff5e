"""Writes docs/reference/python-api.md from signatures and docstrings: `python -m tools.record_python_api`.

tests/project/docs/test_python_api.py checks that the page is current.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from kvstore.client import types
from tools.pages import filled

PAGE: Final = Path(__file__).parents[1] / "docs/reference/python-api.md"
WIDTH: Final = 120
# The client names some results by their module, to load them late.
MODULE_PREFIX: Final = re.compile(r"\b(?:types|kvstore\.client\.\w+)\.")
RESULTS: Final = [name for name in types.__all__ if inspect.isclass(getattr(types, name))]
# Section title -> module -> names. An empty string selects every public name that the module defines.
SECTIONS: Final = {
    "Clients": {"kvstore.client": "Client SyncClient"},
    "Transactions": {
        "kvstore.client.txn": "get ttl put delete increment expire message signal submit txn "
        "value version create_revision mod_revision lease"
    },
    "Watches, leases and locks": {
        "kvstore.client": "Watch View KeepAlive Session Lock Election",
        "kvstore.client.sync": "SyncWatch SyncView SyncLock",
    },
    "Topics": {
        "kvstore.client.consumer": "Consumer DeadLetter",
        "kvstore.client.subscription": "Subscription",
        "kvstore.client.topics": "Published",
    },
    "Tasks": {
        "kvstore.tasks": "App SyncApp TaskFunction Handle current Attempt Change Worker TaskFailed TaskCancelled "
        "FailedTask Retry NonRetryable NotCommitted LateWrite TimeLimitExceeded InvalidOption InlineAttempt "
        "AttemptOutcome",
        "kvstore.tasks.function": "TaskOptions",
        "kvstore.tasks.app": "ScheduleOptions Transaction",
    },
    "Workflows": {
        "kvstore.tasks.workflows": "step StepOptions sleep wait_for child Child now random uuid patched "
        "finish continue_as_new set_status logger is_replaying in_workflow StepFailed",
        "kvstore.tasks.workflows.sync": "step sleep wait_for child Child gather now random uuid patched set_status",
        "kvstore.tasks.workflows.testing": "InlineRun",
    },
    "Low-level task calls": {
        "kvstore.client.tasks": "Submitted Completed CancelledTasks Deleted TaskInfo JournalEntry QueueInfo "
        "ScheduleInfo SubscriptionInfo TaskCalls"
    },
    "Users and roles": {"kvstore.client.auth": ""},
    "History": {
        "kvstore.client.history": "PastKeys Differences Past Difference CaughtUp HistoryRetention KeptHistory",
        "kvstore.client.quotas": "Quotas PrefixQuota UserQuota TopicLimits ClusterLimits",
        "kvstore.client.history.erasure": "EraseResult Erasure Erasures ErasureProgress",
    },
    "Results": {"kvstore.client.types": " ".join(RESULTS)},
    "Errors": {"kvstore.client.errors": ""},
    "Discovery": {"kvstore.discovery": ""},
    "Embedding and testing": {
        "kvstore.embedded": "Member",
        "kvstore.testing.stores": "Address",
        "kvstore.testing.cluster": "Cluster Member",
    },
}
CONSTRUCTED: Final = {  # the classes that programs instantiate themselves
    *("kvstore.client.Client", "kvstore.client.SyncClient", "kvstore.embedded.Member"),
    *("kvstore.tasks.App", "kvstore.tasks.SyncApp", "kvstore.tasks.Worker", "kvstore.testing.cluster.Cluster"),
    "kvstore.tasks.workflows.testing.InlineRun",
}
INTERNAL: Final = {  # names without an underscore that only the client itself uses
    *("of", "open", "request", "received", "waits", "patience"),
    *("from_status", "key_range", "new_id", "prefix_end", "state_name", "to_bytes"),
}
INTRODUCED: Final = {"kvstore.client.txn", "kvstore.tasks.workflows"}  # the modules whose docstrings are shown
WITHOUT_METHODS: Final = {"SyncClient", "SyncApp", "Transaction"}  # see Client, App and Change
HIDDEN_ARGUMENTS: Final = {"self", "defaults"}  # `App(defaults="0.7")` is accepted, and does nothing

Function = ast.FunctionDef | ast.AsyncFunctionDef


@cache
def definitions(module: str) -> tuple[dict[str, Any], list[str]]:
    """Return a module's top-level classes and functions by name, and its source lines."""
    source = inspect.getsource(import_module(module))
    nodes = {node.name: node for node in ast.parse(source).body if isinstance(node, ast.ClassDef | Function)}
    return nodes, source.splitlines()


def wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def markdown(docstring: str) -> str:
    """Convert a docstring, in which a paragraph is prose, an indented example or a list of "name: text" lines."""
    parts = []
    for paragraph in docstring.split("\n\n"):
        if paragraph.startswith("    "):
            parts.append(f"```py\n{textwrap.dedent(paragraph)}\n```")
        elif re.match(r"[a-z_, ]+: ", paragraph):
            items = [line.split(": ", 1) for line in re.sub(r"\n +", " ", paragraph).splitlines()]
            lines = [f"- `{names.replace(', ', '`, `')}`: {text}" for names, text in items]
            parts.append("\n".join(wrapped(line, "  ") for line in lines))
        else:
            parts.append(wrapped(paragraph))
    return "\n\n".join(parts)


def parameter(one: inspect.Parameter, annotations: dict[str, str]) -> str:
    """Return a parameter with its type as the source spells it, and the value of its default."""
    if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):  # the docstring explains them
        return str(one.replace(annotation=one.empty))
    return f"{one.name}: {annotations[one.name]}" + ("" if one.default is one.empty else f" = {one.default!r}")


def signature(name: str, function: Any, node: Function) -> str:
    """Return a code block with a function's signature, wrapped between parameters."""
    arguments = [one for one in ast.walk(node.args) if isinstance(one, ast.arg) and one.annotation]
    annotations = {one.arg: ast.unparse(one.annotation or one).strip("'") for one in arguments}
    words: list[str] = []
    for one in inspect.signature(function).parameters.values():
        if one.kind is one.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        if one.name not in HIDDEN_ARGUMENTS:
            words.append(parameter(one, annotations).replace(" ", "\0"))
    # The decorator `awaited` hides a coroutine function, while `blocking` turns it into an ordinary one.
    is_async = inspect.iscoroutinefunction(function) or "awaited" in map(ast.unparse, node.decorator_list)
    text = f"{'async ' * is_async}{name}({', '.join(words)})"
    if node.returns is not None and (result := ast.unparse(node.returns).replace("'", "")) != "None":
        text += f" -> {result}".replace(" ", "\0")
    text = MODULE_PREFIX.sub("", text)
    return "```py\n" + wrapped(text, "    ").replace("\0", " ") + "\n```"


def attributes(node: ast.ClassDef, lines: list[str]) -> Iterator[str]:
    """Yield a list item for each annotated field, and for each public attribute that has a trailing comment."""
    constructors = [one for one in node.body if isinstance(one, Function) and one.name == "__init__"]
    for statement in (*node.body, *(one for constructor in constructors for one in constructor.body)):
        comment = lines[statement.lineno - 1].partition("  # ")[2]
        if isinstance(statement, ast.AnnAssign) and (comment or statement in node.body):
            name = f"{ast.unparse(statement.target)}: {ast.unparse(statement.annotation)}"
        elif isinstance(statement, ast.Assign) and comment:
            name = ast.unparse(statement.targets[0])
        else:
            continue
        name = MODULE_PREFIX.sub("", name.removeprefix("self."))
        if not name.startswith("_"):
            yield wrapped(f"- `{name}`: {comment}" if comment else f"- `{name}`", "  ")


def is_documented(node: Function) -> bool:
    text = ast.get_docstring(node)
    return bool(text) and not node.name.startswith("_") and node.name not in INTERNAL


def lineage(cls: type) -> list[type]:
    """Return the class after its base classes, which are in the order of their declaration."""
    return [*(one for base in cls.__bases__ for one in lineage(base)), cls]


def is_setter(function: Function) -> bool:
    return any(ast.unparse(decorator).endswith(".setter") for decorator in function.decorator_list)


def describe_class(path: str, cls: type) -> Iterator[str]:
    own = [base for base in lineage(cls) if base.__module__.startswith("kvstore")]
    if issubclass(cls, BaseException):
        own = [cls]
        yield f"Subclass of `{cls.__bases__[0].__name__}`."
    items: list[str] = []
    methods: dict[str, Function] = {}
    for base in own:
        # An error that has moved keeps its former `__module__`, which journals record. Its methods do not.
        origin = vars(base).get("__init__", base) if issubclass(base, BaseException) else base
        nodes, lines = definitions(origin.__module__)
        items += attributes(nodes[base.__name__], lines)
        functions = [node for node in nodes[base.__name__].body if isinstance(node, Function)]
        methods |= {function.name: function for function in functions if not is_setter(function)}
    if path in CONSTRUCTED:
        yield signature(cls.__name__, cls, methods["__init__"])
    yield markdown(inspect.getdoc(cls) or "")
    documented = list(filter(is_documented, methods.values()))
    properties = [one for one in documented if any("property" in ast.unparse(mark) for mark in one.decorator_list)]
    for one in properties:
        annotation = ast.unparse(one.returns or one).strip("'")
        items.append(wrapped(f"- `{one.name}: {annotation}`: {ast.get_docstring(one)}", "  "))
    if items:
        yield "Attributes:\n\n" + "\n".join(items)
    if cls.__name__ not in WITHOUT_METHODS:
        for one in documented:
            if one not in properties:
                yield f"#### {cls.__name__}.{one.name}"
                yield signature(one.name, getattr(cls, one.name), one)
                yield markdown(ast.get_docstring(one) or "")


def parts() -> Iterator[str]:
    for title, modules in SECTIONS.items():
        yield f"## {title}"
        for module, names in modules.items():
            if module in INTRODUCED:
                yield markdown(inspect.getdoc(import_module(module)) or "")
            for name in names.split() or [
                one for one in definitions(module)[0] if one[0] != "_" and one not in INTERNAL
            ]:
                value = getattr(import_module(module), name)
                yield f"### {module}.{name}"
                if not inspect.isfunction(value):  # a class, or a callable object such as `step`
                    yield from describe_class(f"{module}.{name}", value if inspect.isclass(value) else type(value))
                elif not value.__module__.startswith(module) and module.endswith(".sync"):
                    yield f"The blocking form of `{module.removesuffix('.sync')}.{name}`."
                else:
                    yield signature(name, value, definitions(value.__module__)[0][name])
                    yield markdown(inspect.getdoc(value) or "")


def page() -> str:
    """Return the page with a fresh reference."""
    return filled(PAGE, "python-api", "\n" + "\n\n".join(parts()) + "\n")


if __name__ == "__main__":
    PAGE.write_text(page())
