"""Rewrites kvstore/store/state as it is imported, so that any comparison of levels can be moved without a new process.

`level >= levels.WRITES` becomes `level >= _moved("FILE FUNCTION levels.WRITES", levels.WRITES)`.
"""

import builtins
import re
from importlib.machinery import SourceFileLoader

from tests.support.builds import ROOT

STATES = [ROOT / "kvstore/store/state", ROOT / "kvstore/queues/state"]
PATHS = sorted(path for state in STATES for path in state.rglob("*.py") if "mvcc" not in path.relative_to(state).parts)
BOUND = re.compile(r"(?:(?<=level < )|(?<=level [>=]= ))[\w.]+|[\w.]+(?= <= [\w.]*level\b)")

comparisons: list[str] = []
shifts: dict[str, int] = {}  # by how much each comparison is moved now
reached: dict[str, set[int]] = {}  # the bounds with which each comparison has been evaluated


def moved(comparison, bound):
    reached.setdefault(comparison, set()).add(bound)
    return bound + shifts.get(comparison, 0)


def rewritten(path):
    def replace(match):
        function = re.findall(r"def (\w+)", match.string[: match.start()])[-1]
        name = f"{path.relative_to(ROOT / 'kvstore')} {function} {match[0]}"
        while name in comparisons:
            name += " again"
        comparisons.append(name)
        return f"_moved({name!r}, {match[0]})"

    return compile(BOUND.sub(replace, path.read_text()), path, "exec")


def install():
    """Call this before anything imports kvstore.store.state."""
    code = {str(path): rewritten(path) for path in PATHS}
    get_code = SourceFileLoader.get_code
    SourceFileLoader.get_code = lambda loader, name: code.get(loader.path) or get_code(loader, name)
    builtins._moved = moved
