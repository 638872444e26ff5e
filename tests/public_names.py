"""Collects the names that users' programs, scripts and dashboards depend on, one per line as "KIND NAME".

    python -m tests.public_names        # adds new names to public_names.txt, from the code and a running cluster

tests/test_public_names.py fails when a recorded name is gone, or when a function rejects arguments that it accepted.
"""

import ast
import dis
import enum
import importlib
import inspect
import json
import re
import tempfile
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Unpack, get_args, get_origin

import typer

from kvstore.cli.commands import app
from kvstore.client.former_names import CLIENT_ALIASES
from kvstore.gateway.json.routes import ROUTES
from kvstore.kvctl.main import build
from kvstore.kvctl.settings import ENVIRONMENT_PREFIXES, OPTIONS
from kvstore.settings.compatible import FILE_SECTIONS
from kvstore.settings.config import resolve
from kvstore.settings.file import read_file
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import SettingsError
from tests.compat.conformance.compatibility_words import ENDPOINTS
from tests.support.cluster import Cluster

ROOT = Path(__file__).parent.parent
FILE = Path(__file__).with_suffix(".txt")
MODULES = (  # the modules that users import from, and those that define what the documented calls return
    *("kvstore.client", "kvstore.client.errors", "kvstore.client.txn", "kvstore.rpc"),
    *("kvstore.client.auth", "kvstore.client.consumer", "kvstore.client.history", "kvstore.client.subscription"),
    *("kvstore.client.sync", "kvstore.client.tasks", "kvstore.client.topics", "kvstore.client.types"),
    *("kvstore.tasks", "kvstore.tasks.app", "kvstore.tasks.sync", "kvstore.tasks.worker"),
    *("kvstore.discovery", "kvstore.embedded"),
    *("kvstore.testing.cluster", "kvstore.testing.plugin", "kvstore.testing.stores"),
    *("raft", "raft.storage.memory", "raft.storage.segmented", "raft.testing.cluster"),
    *("raft.transport.grpc", "raft.transport.memory"),
)
VARIABLE = re.compile(r"(KVSTORE|KVCTL|ETCD)_[A-Z_]*[A-Z]")


def static() -> set[str]:
    """Return the names that can be found without a running member."""
    found = {f"python {name}" for module in MODULES for name in _module(importlib.import_module(module))}
    found |= {f"command {name}" for name in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]}
    found |= {f"flag {name}" for name in _flags("kvstore", typer.main.get_command(app))}
    found |= {f"flag {name}" for name in _flags("kvctl", build())}
    found |= {f"flag kvstore-etcd --{name}" for name in SETTINGS}
    found |= {f"variable {name}" for name in _variables()}
    found |= {f"key --config-file {name}" for name in _keys()}
    return found | {f"key kvctl.yaml {name}" for name in OPTIONS}


def served() -> set[str]:
    """Return the HTTP routes and metrics that a cluster serves."""
    with tempfile.TemporaryDirectory() as folder, Cluster(3, Path(folder), flags=["--metrics=extensive"]) as cluster:
        url = cluster.wait_leader().client_url
        routes = {path for path in (*ROUTES, *ENDPOINTS) if _status(url + path) != 404}
        with urllib.request.urlopen(f"{url}/metrics", timeout=10) as answer:
            metrics = re.findall(r"^# TYPE (\S+ \S+)", answer.read().decode(), re.MULTILINE)
    return {f"route {path}" for path in routes} | {f"metric {name}" for name in metrics}


def _module(module: ModuleType) -> Iterator[str]:
    """Yield the module's public names and the members of its classes, with their parameters."""
    public = getattr(module, "__all__", None) or [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "") == module.__name__
    ]
    if module.__name__ in CLIENT_ALIASES:
        public = [*public, CLIENT_ALIASES[module.__name__]]
    for name in public:
        value = getattr(module, name)
        path = f"{module.__name__}.{name}"
        yield path + parameters(value)
        if inspect.isclass(value):
            for member in _members(value):
                yield f"{path}.{member}{parameters(getattr(value, member, None), bound=True)}"


def _members(cls: type) -> set[str]:
    """Return the public methods and attributes of a class, except those inherited from the standard library."""
    ours = [one for one in cls.__mro__ if one.__module__.startswith(("raft", "kvstore"))]
    names = {name for one in ours for name in (*vars(one), *inspect.get_annotations(one), *_assigned(one))}
    return {name for name in names if not name.startswith("_")}


def _assigned(cls: type) -> list[str]:
    """Return the attributes that the constructor sets."""
    constructor = vars(cls).get("__init__")
    if not inspect.isfunction(constructor):
        return []
    return [step.argval for step in dis.get_instructions(constructor) if step.opname == "STORE_ATTR"]


def parameters(value: Any, *, bound: bool = False) -> str:
    """Return a signature such as "(key, *, lease=0)", with 0 for each default, or "" if the value is not callable.

    bound: omit `self`.
    """
    if not callable(value) or isinstance(value, enum.EnumMeta):
        return ""
    try:
        found = list(inspect.signature(value).parameters.values())
    except (TypeError, ValueError):
        return ""
    if bound and found and found[0].name == "self":
        del found[0]
    return str(inspect.Signature([plain for one in found for plain in _plain(one)]))


def _plain(parameter: inspect.Parameter) -> Iterator[inspect.Parameter]:
    if get_origin(parameter.annotation) is Unpack:
        for name in get_args(parameter.annotation)[0].__annotations__:
            yield inspect.Parameter(name, parameter.KEYWORD_ONLY, default=0)
    else:
        default = parameter.empty if parameter.default is parameter.empty else 0
        yield parameter.replace(annotation=parameter.empty, default=default)


def _flags(path: str, command: Any) -> Iterator[str]:
    yield path
    for parameter in command.params:
        yield from (f"{path} {option}" for option in (*parameter.opts, *parameter.secondary_opts) if option[0] == "-")
    for name in getattr(command, "commands", ()):
        yield from _flags(f"{path} {name}", command.get_command(None, name))


def _variables() -> set[str]:
    """Return the environment variables of supported settings, and those that the source code names."""
    settings = [_variable(prefix, flag) for flag in SETTINGS for prefix in ("KVSTORE_", "ETCD_")]
    notes = " ".join(resolve({}, dict.fromkeys(settings, "")).notes).split()
    files = [file for folder in ("raft", "kvstore") for file in (ROOT / folder).rglob("*.py")]
    sources = filter(VARIABLE.search, map(Path.read_text, files))  # parsing every file would take seconds
    texts = {node.value for source in sources for node in ast.walk(ast.parse(source)) if _is_text(node)}
    return {
        *(name for name in settings if name not in notes),
        *(_variable(prefix, flag) for flag in OPTIONS for prefix in ENVIRONMENT_PREFIXES),
        *filter(VARIABLE.fullmatch, texts),
    }


def _variable(prefix: str, flag: str) -> str:
    return prefix + flag.upper().replace("-", "_")


def _is_text(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def _keys() -> Iterator[str]:
    """Yield the keys that a --config-file may contain."""
    yield from (flag for flag in SETTINGS if _is_read({flag: ""}))
    for section, prefix in FILE_SECTIONS.items():
        beginning = prefix or "peer-"  # the client and peer TLS sections have the same keys
        for flag in SETTINGS:
            key = flag.removeprefix(beginning).replace("cert-allowed-", "allowed-")
            if flag.startswith(beginning) and _is_read({section: {key: ""}}):
                yield f"{section}.{key}"


def _is_read(document: object) -> bool:
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        json.dump(document, file)
        file.flush()
        try:
            read_file(Path(file.name), [])
        except SettingsError:
            return False
    return True


def _status(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code


if __name__ == "__main__":
    recorded = set(FILE.read_text().splitlines())
    FILE.write_text("".join(f"{line}\n" for line in sorted(recorded | static() | served())))
