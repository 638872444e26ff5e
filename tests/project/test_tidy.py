"""Checks the project's structural rules: layers, banned imports, sizes, docstrings and leftover markers.

Each rule is a function from a source file to a list of complaints, so it can be tested on a bad snippet as well as run
on the whole tree. A complaint says what to do. Each exemption is listed next to its rule, with its reason.
"""

import ast
import functools
import gc
import re
from dataclasses import dataclass
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from kvstore.kvctl.main import MODULES
from tests.support.sources import Source, imports

ROOT = Path(__file__).parents[2]
FOLDERS = ("raft", "kvstore", "tests", "bench", "tools", "proto")
GENERATED = re.compile(r"/pb/\w+_pb2(_grpc)?\.pyi?$")


# The packages and top-level modules of kvstore, from the bottom layer up. Each imports only those before it.
LAYERS = [
    *("version", "__init__", "errors", "pb", "common", "rpc"),
    *("discovery", "client", "tasks", "contrib"),  # client-side packages reach a server only over the network
    *("gossip", "auth", "settings", "audit_log"),
    *("store", "queues", "operations", "member"),
    *("embedded", "cli", "kvctl", "testing", "__main__"),
]
# Every member must compute the same state from the same log. The code that does so is one folder of each room.
DETERMINISTIC = ("kvstore/store/state/", "kvstore/queues/state/")


@dataclass(frozen=True)
class Ban:
    """Imports that are forbidden somewhere, beyond the order of LAYERS. `only` lists the files that are exempt."""

    where: str  # a path prefix
    banned: frozenset[str]  # module prefixes
    why: str
    only: tuple[str, ...] = ()
    allowed: tuple[str, ...] = ()  # modules that are exempt


def banned(*modules: str) -> frozenset[str]:
    return frozenset(modules)


BANS = [
    Ban("raft/", banned("kvstore"), "raft is a library of its own: it replicates bytes and knows no keys"),
    Ban(
        "raft/core/",
        banned(
            *("asyncio", "time", "random", "threading", "logging", "os", "sys", "socket"),
            *("grpc", "google", "structlog", "raft.pb"),
        ),
        "the core is a function of its inputs: no clock, no chance, no IO, no log",
    ),
    Ban("raft/core/", banned("raft.node", "raft.transport", "raft.codec"), "imports point down only"),
    Ban(
        "raft/",
        banned("raft.pb"),
        "the wire format of the peers is known in one place: use raft.codec",
        only=("raft/codec.py", "raft/transport/snapshot_codec.py"),
    ),
    Ban(
        "raft/",
        banned("grpc"),
        "gRPC is one transport among others",
        only=("raft/transport/grpc.py", "raft/transport/grpc_network.py", "raft/transport/grpc_snapshots.py"),
    ),
    Ban(
        "raft/",
        banned("time", "random", "threading", "concurrent"),
        "clock, chance and threads come through Runtime, so that a simulation can replace them",
        only=(
            "raft/runtime.py",
            "raft/standby_thread.py",  # only Runtime uses it
            "raft/failpoints.py",  # a `sleep` failpoint stalls the real process
            "raft/member/process.py",  # has the Runtime of a real member
            "raft/member/sync.py",  # runs a real event loop in a thread
            "raft/storage/disk_log.py",  # needs a lock, since save() and compact() may run in threads
            "raft/testing/clocks.py",  # shifts the clocks that a State reads
        ),
    ),
    Ban(
        "kvstore/",
        banned("raft"),
        "only a member knows that there is a log",
        only=(
            *(f"kvstore/{name}/" for name in ("store", "queues", "operations", "member")),
            "kvstore/common/failpoints.py",  # reuses raft's failpoint mechanism, not its log
        ),
        allowed=("raft.varint", "raft.fitness.rule"),  # an encoding, and the types that say how fit a member is
    ),
    Ban("kvstore/", banned("raft.pb", "raft.codec"), "the wire format of the peers is raft's own"),
    Ban(
        "kvstore/operations/backup/etcd/bbolt/",
        banned("asyncio", "grpc", "google", "kvstore"),
        "bbolt is a library of its own: it knows pages, and nothing of etcd",
        allowed=("kvstore.operations.backup.etcd.bbolt",),
    ),
    *(
        Ban(
            f"kvstore/store/leases/{name}.py",
            banned("asyncio", "time", "random", "grpc", "kvstore.store"),
            "the lessor is told the time, and says what is due",
            allowed=("kvstore.store.leases.schedule", "kvstore.store.leases.wheel", "kvstore.store.state.mvcc.leases"),
        )
        for name in ("lessor", "schedule", "wheel")
    ),
    Ban(
        "kvstore/auth/",
        banned("asyncio", "time", "random", "threading", "kvstore.rpc"),
        "who may do what is a function of the state; tokens are told the time",
    ),
    Ban(
        "kvstore/gossip/",
        banned("asyncio", "time", "random", "threading", "google", "kvstore.pb", "kvstore.rpc"),
        "gossip is told the time and given its chance, so that a simulation can run a thousand members",
    ),
    *(
        Ban(
            folder,
            banned("asyncio", "kvstore.rpc", "raft"),
            "apply is a function of the entries",
            only=("kvstore/store/state/mvcc/",),  # it also serves reads and watches, in slices of the event loop's time
            allowed=("raft.varint",),
        )
        for folder in DETERMINISTIC
    ),
    Ban("kvstore/store/state/mvcc/", banned("raft"), "the store knows no log", allowed=("raft.varint",)),
    Ban(
        "kvstore/store/state/mvcc/",
        banned("kvstore.store"),
        "the store knows no requests",
        allowed=("kvstore.store.state.mvcc",),
    ),
    *(
        Ban(
            folder,
            banned("kvstore.store", "kvstore.queues"),
            "the deterministic part of a room needs nothing of the rest",
            allowed=("kvstore.store.state", "kvstore.queues.state"),
        )
        for folder in DETERMINISTIC
    ),
    Ban(
        "kvstore/",
        banned("rocksdict"),
        "what lies in RocksDB is known to the store and to the code that writes into its batches",
        only=DETERMINISTIC,
    ),
    Ban(
        "kvstore/",
        banned("grpc", "ngh2"),
        "gRPC is used through kvstore.rpc, so that another implementation can take its place",
        only=(
            "kvstore/rpc/",
            "kvstore/client/",  # uses the error and channel types of the generated stubs
            "kvstore/cli/local_cluster.py",  # catches the errors of the stub that queries a member's status
        ),
    ),
    Ban(
        "kvstore/",
        banned("kvstore.client", "kvstore.tasks"),
        "a member does not depend on the client",
        only=(
            *(f"kvstore/{name}/" for name in ("client", "tasks", "contrib", "cli", "kvctl", "testing")),
            "kvstore/operations/gateway/ui_bulk.py",  # so that the web UI selects tasks by kvctl's code
        ),
    ),
    Ban(
        "kvstore/kvctl/",
        banned("kvstore.store", "kvstore.queues", "kvstore.member.server", "grpc")
        | banned("kvstore.member.app", "kvstore.member.opening", "kvstore.member.serving"),
        "kvctl does what any user of the client can do",
    ),
    *(
        Ban(
            folder,
            banned("time", "random", "threading", "concurrent"),
            "no local clock, chance or thread may decide what every member must decide alike",
            only=(
                "kvstore/store/state/mvcc/slices.py",  # the clock decides only when to yield, never what is computed
                "kvstore/store/state/mvcc/engine/disk_threads.py",  # its threads return the same rows in the same order
                "kvstore/store/state/mvcc/engine/cold_reads.py",  # its threads only fill caches
                "kvstore/store/state/mvcc/engine/tombstones.py",  # its threads change files, but no row
            ),
        )
        for folder in DETERMINISTIC
    ),
    Ban("raft/", banned("tests", "bench", "tools"), "what is shipped does not need what is not"),
    Ban("kvstore/", banned("tests", "bench", "tools"), "what is shipped does not need what is not"),
]

FILE_LINES, FUNCTION_LINES = 800, 60  # anything longer may be doing two things

ENTRY_POINTS = {
    "raft": "the library's users import its modules",
    "kvstore/__main__.py": "python -m kvstore",
    "kvstore/cli/commands.py": "the script `kvstore`",
    "kvstore/cli/etcd.py": "the script `kvstore-etcd`",
    "kvstore/contrib/django/apps.py": "Django finds it by its name",
    "kvstore/contrib/django/management/commands/kvstore_worker.py": "manage.py kvstore_worker",
    "kvstore/contrib/eventsourcing.py": "the library finds it by the setting PERSISTENCE_MODULE",
    "kvstore/contrib/keyvalue.py": "programs import it",
    "kvstore/kvctl/main.py": "the script `kvctl`",
    "kvstore/rpc/server/relay/__main__.py": "kvstore/rpc/server/relay/pool.py runs it",
    "kvstore/tasks/workflows/sync.py": "programs import it",
    "kvstore/tasks/workflows/testing.py": "the tests of programs import it",
    "kvstore/testing/member.py": "kvstore/testing/cluster.py runs it",
    "kvstore/cli/health.py": "the HEALTHCHECK of deploy/Dockerfile runs it",
    "kvstore/testing/plugin.py": "pytest finds it by its entry point",
}

# The patterns are assembled from pieces, so that this file does not match them itself.
LEFTOVER = re.compile("|".join(["TO" + "DO", "FIX" + "ME", r"\bX" + "XX\\b"]))
MACHINE = re.compile(r"/(?:" + "|".join(["wo" + "rk", "fa" + "rm", "ho" + r"me/\w+"]) + r")/")


@functools.cache
def sources() -> list[Source]:
    """Return all Python files of the project, except generated ones."""
    files = sorted(file for folder in FOLDERS for file in (ROOT / folder).rglob("*.py"))
    paths = [file.relative_to(ROOT).as_posix() for file in files]
    gc.disable()  # the collector would repeatedly scan millions of AST nodes that all stay alive
    try:
        return [Source(path, (ROOT / path).read_text()) for path in paths if not GENERATED.search(path)]
    finally:
        gc.freeze()
        gc.enable()


def module_graph(files: list[Source]) -> dict[str, set[str]]:
    """Map each module to the modules among `files` that it imports, including imports only for type checking."""
    names = {
        source.path: source.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for source in files
    }
    modules = set(names.values())
    return {
        names[source.path]: {name if name in modules else name.rpartition(".")[0] for _, name in imports(source)}
        & modules
        for source in files
    }


def inside(module: str, prefix: str) -> bool:
    return module == prefix or module.startswith(f"{prefix}.")


def layers(source: Source) -> list[str]:
    top, name, *_ = source.path.removesuffix(".py").split("/")
    if top != "kvstore":
        return []
    if name not in LAYERS:
        return [f"{source.path}: give kvstore.{name} its place in LAYERS"]
    return [
        f"{source.path}:{line} imports kvstore.{above}, which is a higher layer"
        for line, module in imports(source)
        for above in LAYERS[LAYERS.index(name) + 1 :]
        if inside(module, f"kvstore.{above}")
    ]


def bans(source: Source) -> list[str]:
    complaints = set()
    for ban in BANS:
        if not source.path.startswith(ban.where) or source.path.startswith(ban.only):
            continue
        complaints |= {
            f"{source.path}:{line} imports {prefix}: {ban.why}"
            for line, module in imports(source)
            for prefix in ban.banned
            if inside(module, prefix) and not any(inside(module, one) for one in ban.allowed)
        }
    return sorted(complaints)


def imported_tests(source: Source) -> list[str]:
    return [
        f"{source.path}:{line} imports {name}: move what tests share into a support module or a conftest.py"
        for line, name in imports(source)
        if inside(name, "tests") and ".test_" in name
    ]


def leftovers(source: Source) -> list[str]:
    return [
        f"{source.path}:{number} {found[0]}: do it or file an issue; a stub does not land"
        for number, line in enumerate(source.text.splitlines(), 1)
        if (found := LEFTOVER.search(line))
    ]


def machine_paths(source: Source) -> list[str]:
    return [
        f"{source.path}:{number} {found[0]}: a path of somebody's machine"
        for number, line in enumerate(source.text.splitlines(), 1)
        if (found := MACHINE.search(line))
    ]


def docstrings(source: Source) -> list[str]:
    if not source.text.strip() or ast.get_docstring(source.tree):
        return []
    return [f"{source.path} has no docstring: say in a line or more what the module is for"]


def swallowed(source: Source) -> list[str]:
    return [
        f"{source.path}:{node.lineno} swallows every exception: name the expected ones"
        for node in source.nodes
        if isinstance(node, ast.ExceptHandler)
        and (node.type is None or (isinstance(node.type, ast.Name) and node.type.id in {"Exception", "BaseException"}))
        and all(isinstance(statement, ast.Pass) for statement in node.body)
    ]


def shared_errors(source: Source) -> list[str]:
    """Report raises of a module-level exception object, which would keep the frames of every raise alive."""

    def is_shared(raised: ast.expr) -> bool:
        if isinstance(raised, ast.IfExp):
            return is_shared(raised.body) or is_shared(raised.orelse)
        name = raised.id if isinstance(raised, ast.Name) else getattr(raised, "attr", "")
        return str(name).isupper()

    return [
        f"{source.path}:{node.lineno} raises an error of a table itself: raise its fresh()"
        for node in source.nodes
        if isinstance(node, ast.Raise) and node.exc is not None and is_shared(node.exc)
    ]


def hidden_errors(source: Source) -> list[str]:
    """Report calls of the methods of `Path` that take an unreadable path for an absent one."""
    exempt = ("kvstore/testing/", "kvstore/operations/backup/complete/drivers.py")  # the latter asks an `os.DirEntry`
    if not source.path.startswith("kvstore/") or source.path.startswith(exempt):
        return []
    return [
        f"{source.path}:{node.lineno} hides a disk error: use {node.func.attr} of kvstore.common.paths"
        for node in source.nodes
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
        if node.func.attr == "glob" or (node.func.attr in {"exists", "is_dir", "is_file"} and not node.args)
    ]


RULES = [layers, bans, imported_tests, leftovers, machine_paths, docstrings, swallowed, shared_errors, hidden_errors]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_source_tree_follows_the_rule(rule: object) -> None:
    assert callable(rule)
    complaints = [complaint for source in sources() for complaint in rule(source)]
    assert not complaints, "\n" + "\n".join(complaints)


def dead_modules(files: list[Source]) -> list[str]:
    """Report modules of kvstore that no other module of kvstore imports and that are not entry points."""
    ours = [source for source in files if source.path.startswith("kvstore/")]
    used = {module for imported in module_graph(ours).values() for module in imported}
    # kvctl imports the module of a subcommand by the subcommand's name.
    used |= {f"kvstore.kvctl.commands.{name}" for name in MODULES}
    return [
        f"{source.path} is imported by nothing: remove it or use it"
        for source in ours
        if not source.path.endswith("__init__.py")
        and source.path not in ENTRY_POINTS
        and source.path.removesuffix(".py").replace("/", ".") not in used
    ]


def test_every_module_is_imported_or_is_an_entry_point() -> None:
    complaints = dead_modules(sources())
    assert not complaints, "\n" + "\n".join(complaints)


def circle(files: list[Source]) -> list[str]:
    """Return the modules of one import cycle, or [] if there is none."""
    try:
        TopologicalSorter(module_graph(files)).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


def test_there_is_no_import_cycle() -> None:
    found = circle([source for source in sources() if source.path.startswith(("raft/", "kvstore/"))])
    assert not found, f"pass a value, or move what both need below them: {' <- '.join(found)}"


def mutual_imports(files: list[Source]) -> set[frozenset[str]]:
    """Return the pairs of sibling packages that import each other."""
    packages = {source.path.rpartition("/")[0].replace("/", ".") for source in files}
    edges = {
        (package, sibling)
        for module, imported in module_graph(files).items()
        for package in packages
        if inside(module, package)
        for sibling in packages - {package}
        if sibling.rpartition(".")[0] == package.rpartition(".")[0] and any(inside(one, sibling) for one in imported)
    }
    return {frozenset(edge) for edge in edges if edge[::-1] in edges}


def test_no_two_packages_import_each_other() -> None:
    assert not mutual_imports([source for source in sources() if source.path.startswith(("raft/", "kvstore/"))])


def test_packages_that_import_each_other_are_detected() -> None:
    files = [
        Source("kvstore/store/data/a.py", "import kvstore.store.leases.b"),
        Source("kvstore/store/leases/b.py", ""),
        Source("kvstore/store/leases/c.py", "import kvstore.store.data.a"),
    ]
    assert mutual_imports(files) == {frozenset({"kvstore.store.data", "kvstore.store.leases"})}
    assert not mutual_imports(files[:2])


def long_parts(source: Source) -> list[str]:
    functions = [node for node in source.nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    sizes = [(node.name, node.end_lineno - node.lineno + 1, FUNCTION_LINES) for node in functions if node.end_lineno]
    sizes.append(("the file", len(source.text.splitlines()), FILE_LINES))
    return [f"{source.path}: {name} has {count} lines, over {most}" for name, count, most in sizes if count > most]


def test_long_files_and_functions_are_listed() -> None:
    text = "def long():\n" + "    pass\n" * FILE_LINES + "def short(): pass\n"
    assert long_parts(Source("raft/a.py", text)) == [
        f"raft/a.py: long has {FILE_LINES + 1} lines, over {FUNCTION_LINES}",
        f"raft/a.py: the file has {FILE_LINES + 2} lines, over {FILE_LINES}",
    ]


def test_exempted_paths_exist() -> None:
    gone = [path for ban in BANS for path in ban.only if not (ROOT / path).exists()]
    assert not gone, f"exceptions for what is not there: {gone}"


BAD = [
    (bans, "raft/node.py", "import kvstore.errors"),
    (bans, "raft/core/step.py", "import time"),
    (bans, "raft/core/step.py", "def f():\n    from asyncio import sleep"),
    (bans, "raft/core/step.py", "from raft.pb import peer_pb2"),
    (bans, "raft/node.py", "from raft.pb import peer_pb2"),
    (bans, "raft/node.py", "from . import pb"),
    (bans, "raft/node.py", "import grpc.aio"),
    (bans, "raft/node.py", "import random"),
    (bans, "kvstore/store/state/mvcc/store.py", "from raft.types import Index"),
    (bans, "kvstore/store/state/applier.py", "import raft"),
    (bans, "kvstore/store/services/kv.py", "import grpc"),
    (bans, "kvstore/store/state/applier.py", "import time"),
    (bans, "kvstore/store/leases/lessor.py", "import time"),
    (layers, "kvstore/store/state/applier.py", "import kvstore.queues.state.routing"),
    (layers, "kvstore/client/kv.py", "def f():\n    from kvstore import store"),
    (layers, "kvstore/unlisted.py", ""),
    (bans, "kvstore/store/services/kv.py", "from kvstore.client import Client"),
    (bans, "kvstore/kvctl/main.py", "from kvstore.store.state.mvcc.store import MvccStore"),
    (bans, "kvstore/member/server.py", "import rocksdict"),
    (bans, "kvstore/member/app.py", "import tests.support.cluster"),
    (imported_tests, "tests/raft/test_a.py", "from tests.raft.test_b import helper"),
    (imported_tests, "tests/raft/test_a.py", "from . import test_b"),
    (leftovers, "raft/node.py", "# " + "TO" + "DO later"),
    (machine_paths, "raft/node.py", "PATH = '/" + "work/main'"),
    (docstrings, "raft/node.py", "x = 1"),
    (swallowed, "raft/node.py", "try:\n    f()\nexcept Exception:\n    pass"),
    (swallowed, "raft/node.py", "try:\n    f()\nexcept:\n    pass"),
    (shared_errors, "raft/node.py", "raise TIMEOUT from None"),
    (shared_errors, "raft/node.py", "raise errors.TIMEOUT"),
    (shared_errors, "raft/node.py", "raise TIMEOUT if late else error"),
    (hidden_errors, "kvstore/store/data/repair.py", "(path / DAMAGED).exists()"),
    (long_parts, "raft/node.py", "x = 1\n" * (FILE_LINES + 1)),
    (long_parts, "raft/node.py", "def f():\n" + "    x = 1\n" * FUNCTION_LINES),
]


@pytest.mark.parametrize(("rule", "path", "text"), BAD, ids=lambda value: getattr(value, "__name__", None))
def test_rule_reports_a_violating_snippet(rule: object, path: str, text: str) -> None:
    assert callable(rule)
    assert rule(Source(path, text))


def test_unused_module_is_detected() -> None:
    files = [
        Source("kvstore/cli/commands.py", "import kvstore.used"),
        Source("kvstore/used.py", ""),
        Source("kvstore/dead.py", ""),
        Source("kvstore/kvctl/commands/lease.py", ""),
        Source("kvstore/kvctl/commands/dead.py", ""),
    ]
    assert [complaint.split()[0] for complaint in dead_modules(files)] == [
        "kvstore/dead.py",
        "kvstore/kvctl/commands/dead.py",
    ]


def test_import_cycle_is_detected() -> None:
    files = [
        Source("raft/node.py", "from raft.core import step\nimport raft.types"),
        Source("raft/core/step.py", "if TYPE_CHECKING:\n    from raft.node import Node"),
        Source("raft/types.py", ""),
    ]
    assert set(circle(files)) == {"raft.node", "raft.core.step"}
    assert not circle(files[1:])


def test_rules_accept_good_code() -> None:
    good = Source("raft/core/step.py", '"""Steps."""\n\nfrom raft.core import roles\nfrom raft.types import Index\n')
    assert [complaint for rule in RULES for complaint in rule(good)] == []


if __name__ == "__main__":
    # `make lint` only lists these, because a long function may still be the simplest solution.
    print(*[line for source in sources() for line in long_parts(source)], sep="\n")
