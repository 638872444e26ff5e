"""The targets. Each is a module with these names:

MODULES   the modules or packages whose coverage guides the fuzzer
WORDS     byte strings that the fuzzer would hardly guess
seeds()   returns valid inputs
check()   passes an input to the parser, and returns whether the parser accepted it. Any exception is a finding
"""

import importlib
import pkgutil
from types import ModuleType

NAMES = [module.name for module in pkgutil.iter_modules(__path__)]


def load(name: str) -> ModuleType:
    return importlib.import_module(f"{__name__}.{name}")
