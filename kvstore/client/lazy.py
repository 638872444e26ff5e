"""Lets a package load its modules on first use (PEP 562), so that a short program loads only what it calls."""

import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def lazy_exports(package_name: str, sources: Sequence[str]) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return a `__getattr__` and a `__dir__` that provide a package's submodules and the names in its `__all__`.

    sources: the submodules that define those names. They are loaded in this order until one has the name.
    """
    package = sys.modules[package_name]

    def get_attribute(name: str) -> Any:
        if name in package.__all__ and name not in sources:
            for source in sources:
                module = import_module(f"{package_name}.{source}")
                if hasattr(module, name):
                    return vars(package).setdefault(name, getattr(module, name))  # later uses bypass this function

        is_public = name.isidentifier() and not name.startswith("_")
        if is_public and find_spec(f"{package_name}.{name}"):
            return import_module(f"{package_name}.{name}")
        raise AttributeError(f"module {package_name!r} has no attribute {name!r}")

    def list_attributes() -> list[str]:
        from pkgutil import iter_modules

        submodules = [module.name for module in iter_modules(package.__path__)]
        return sorted({*vars(package), *package.__all__, *submodules})

    return get_attribute, list_attributes
