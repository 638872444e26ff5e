"""Compiles the request path with mypyc. setup.py runs this if COMPILE_KVSTORE=1, so the sdist includes it.

Compiling needs a C compiler and Python's headers. MYPYC_OPT_LEVEL=0 makes it quicker, and the result slower.

mypyc reads a copy of the sources to which `annotated` has added what only the compiler needs to know. The wheel has the
original sources beside the compiled modules, so tracebacks show their lines. `corrected` fixes two bugs in the C code.

COMPILE_KVSTORE=1 works for an sdist too. A member's `starting` log line names its build in the field `build`.

Programs can use either build, and can subclass, copy and pickle (with protocol 2 or newer) the classes that `raft`
exports. Two differences remain, because compiled code enforces annotations and calls its own functions directly:

- In `raft`, an index, a term or a node ID must be an `int`, and the methods that a program implements must return the
  types that they are annotated with. Otherwise the compiled build raises TypeError, where the plain one may continue.
- Internal functions, constants and classes cannot be replaced or subclassed, and `inspect` cannot read every signature.
"""

import ast
import contextlib
import os
import re
import shutil
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from setuptools import Extension
from setuptools.command.build_ext import build_ext

STAGE: Final = Path("build/mypyc")
# Not here: the classes that programs implement or extend freely, such as LogStorage, SegmentedStorage, ProposalQueue
# and those of raft/public.py. A compiled class takes no new attributes, and a weak reference to one is not safe.
MODULES: Final = {
    "raft": "apply changes codec commit_notifier compaction failpoints messages node packed ready round_trip "
    "thrifty_replication ticker types varint waiters",
    "raft/core": "election follower_commit following log membership progress quorum raw_node reads replication roles "
    "snapshots state step transfer",
    "raft/storage": "cache directory disk_log file_system record recovery segment",
    "kvstore/auth": "changes ranges requests table tokens",
    "kvstore/common": "histogram key_ranges transactions",
    "kvstore/queues/services/tasks": "changes checks completions new_tasks service waiters workers write_requests",
    "kvstore/queues/services/tasks/worker": "attempt_encoder connection outbox reports stream subscription_notices",
    "kvstore/queues/state": "admission routing shortcuts",
    "kvstore/queues/state/tasks": "lifecycle rows task_store tasks timer_rows",
    "kvstore/queues/state/tasks/admission": "quotas",
    "kvstore/queues/state/tasks/commands": "appends attempts backoff cancellation configuration duplicates failures "
    "follow_ups receipts retries signals submission timers workers",
    "kvstore/queues/state/tasks/ledger": "assignment bulk deliveries index keys lines ordering queue_state refusals "
    "state usage workers",
    "kvstore/queues/state/tasks/tables": "consumer_groups finished journals",
    "kvstore/queues/state/tasks/transitions": "creation group_members outcomes removal runs unique_keys",
    "kvstore/queues/state/topics": "dispatch selection",
    "kvstore/rpc/client": "nghttp2 probe response_reader response_stream sending session stream unary_response",
    "kvstore/rpc/http2": "connection fields flood_limit frames headers hpack huffman key_header outbox payloads "
    "streams",
    "kvstore/rpc/server": "session",
    "kvstore/rpc/server/connection": "api_versions ping_ack ping_limit request_parsing routing server_state "
    "tls_identity uploads",
    "kvstore/rpc/server/fast_path": "bidi_streams caller unary_calls",
    "kvstore/rpc/wire": "deadlines framing metadata session",
    "kvstore/store/leases": "keep_alives leases lessor loader renewals schedule wheel",
    "kvstore/store/membership": "traffic",
    "kvstore/store/requests": "batcher entry_clock forwarded_requests headers idempotency_tags linger own_requests "
    "proposal reads",
    "kvstore/store/services": "calls keep_alive kv lease lease_queries put_many write_limits writes",
    "kvstore/store/services/reads": "long_reads read_requests small_reads",
    "kvstore/store/state": "applier checks command counters expiry operations origins queues receipts subscribed_keys",
    "kvstore/store/state/apply": "batch_applier request_applier shortcuts",
    "kvstore/store/state/mvcc": "deletes encoding engine_reader events latest live meta_rows reader receipts scans "
    "schema store store_options ttls view",
    "kvstore/store/state/mvcc/group": "deletion_writer history_batch key_writer latest_changes reader "
    "ttl_overlay ttl_records write_group",
    "kvstore/store/state/mvcc/history": "ttl_records",
    "kvstore/store/state/mvcc/history/records": "bounds by_time gaps lookup",
    "kvstore/store/state/mvcc/reads": "count_cache counts creation_order lookahead page_counts past "
    "positions range range_options range_result range_source rewinding search small_range sorting sources version_heap "
    "versions",
    "kvstore/store/state/mvcc/watch": "catch_up encoding hub index recent_events registry slice_reader stored_events "
    "stream watcher",
    "kvstore/store/state/txn": "compares duplicate_keys encoding execution plan streams txn",
}
FILES: Final = [f"{folder}/{name}.py" for folder, names in MODULES.items() for name in names.split()]
# Plain Python may extend the classes of these files, and abstract classes. Calls of their methods are a little slower.
# A copy of a RawNode includes the core's classes, so they need this too. mypyc's `serializable=True` is no alternative:
# with it, `__init__` does not run when plain code creates an instance.
PUBLIC_FILES: Final = (
    *("raft/core/", "raft/messages.py", "raft/node.py", "raft/ready.py", "raft/storage/disk_log.py", "raft/types.py"),
)
# Limits that tests lower to reach rare paths. They lose their `Final`, or the compiler would inline their values.
VARIABLE_LIMITS: Final = (
    *("BIG_DELETE", "COUNTS_MAX", "DUE_BYTES_MAX", "ENTRY_REQUESTS_MAX", "EXPIRED_KEYS_MAX", "FILE_BYTES"),
    *("FILE_KEYS_MIN", "GROUP_BYTES", "LOOKED_MAX", "MEMORY_WAIT_SECONDS"),
    *("PING_ACK_DELAY_SECONDS", "RUNNING_MAX", "SHARE", "SLOW_SECONDS", "SMALL_ROWS", "SPILL_BYTES", "STARTS_MAX"),
    *("TICK_SECONDS", "VERSIONS_MAX", "WAITING_BYTES_MAX", "WAIT_SECONDS", "WINDOW", "_CHUNK"),
    *("BLOCK_MAX", "_ROWS_MAX", "_ROWS_MIN"),
)
_RELEASES: Final = r"(?: *CPy(?:Tagged)?_DECREF\w*\(.*->.*\);\n)+"
ASSIGNMENT: Final = re.compile(rf"(?m)^( *if \(.*\) {{\n{_RELEASES} *}}\n|{_RELEASES})(.*->\w+ = .*;\n)")
RELEASE: Final = re.compile(r"CPy_X?DECREF\w*\((.*->.*)\);")
REUSE: Final = re.compile(r"(?m)^ *(\w+_free_instance) = self;\n((?:.*\n)*?) *return;\n")


def class_option(file: str, class_: ast.ClassDef) -> str | None:
    """Return the argument of `mypyc_attr` for a class, if it needs one."""
    bases = {ast.unparse(base) for base in class_.bases}
    if any(base.endswith(("Error", "Exception")) for base in bases):
        return "native_class=False"
    if bases & {"IntEnum", "NamedTuple"}:
        return None
    return "allow_interpreted_subclasses=True" if "ABC" in bases or file.startswith(PUBLIC_FILES) else None


def check_awaits(file: str, module: ast.Module) -> None:
    """Compiled code that waits while it handles an exception leaves that exception to all other tasks."""
    blocks = [node for node in ast.walk(module) if isinstance(node, ast.Try)]
    for node in [node for block in blocks for part in (*block.handlers, *block.finalbody) for node in ast.walk(part)]:
        if isinstance(node, ast.Await):
            sys.exit(f"{file}:{node.lineno}: a module that awaits in `except` or `finally` cannot be compiled")


def annotated(file: str) -> str:
    """Return the text for mypyc. Additions take the place of empty lines, so that line numbers stay the same."""
    text = re.sub(rf"(?m)^({'|'.join(VARIABLE_LIMITS)}): Final =", r"\1 =", Path(file).read_text("utf-8"))
    if file not in FILES:
        return text
    lines, module = text.split("\n"), ast.parse(text)
    check_awaits(file, module)
    for class_ in module.body:
        if isinstance(class_, ast.ClassDef) and (option := class_option(file, class_)):
            above = min(one.lineno for one in (class_, *class_.decorator_list)) - 2
            assert not lines[above], f"{file}: no empty line above {class_.name}"
            lines[above] = f"@mypyc_attr({option})"
            lines[module.body[0].end_lineno or 0] = "from mypy_extensions import mypyc_attr"  # below the docstring
    return "\n".join(lines)


def store_first(assignment: re.Match[str]) -> str:
    releases, store = assignment.groups()
    names = [f"old{number}" for number in range(len(RELEASE.findall(releases)))]
    before = "".join([f"PyObject *{name} = NULL;\n" for name in names])
    after = "".join([f"Py_XDECREF({name});\n" for name in names])
    for name in names:
        releases = RELEASE.sub(rf"{name} = \1;", releases, count=1)
    return f"{{\n{before}{releases}{store}{after}}}\n"


def corrected(code: str) -> str:
    """Return mypyc's C code, changed so that nothing refers to an object while it is being destroyed.

    Destroying an object can run a finalizer or let another thread run, as closing a file does. mypyc releases the old
    value of an attribute before it stores the new one, and offers a coroutine or closure for reuse before it has
    cleared it. Code that ran in between would corrupt memory.
    """
    code = ASSIGNMENT.sub(store_first, code)
    code, reuses = REUSE.subn(r"\2if (\1 == NULL) { \1 = self; return; }\n", code)
    if RELEASE.search(code) or reuses != code.count("_free_instance = self"):
        sys.exit("this version of mypyc generates code that `corrected` in tools/compiler.py does not know")
    return code


def extensions() -> list[Extension]:
    """Generate the C files."""
    from mypyc.build import mypycify

    shutil.rmtree(STAGE, ignore_errors=True)
    for package in ("raft", "kvstore"):
        shutil.copytree(package, STAGE / package, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    shutil.copy("pyproject.toml", STAGE)
    for path in STAGE.rglob("*.py"):
        path.write_text(annotated(path.relative_to(STAGE).as_posix()), "utf-8")
    with contextlib.chdir(STAGE):
        found = mypycify(
            # Optional packages may be missing, which must not count as an error in the modules that use them.
            ["--follow-imports=silent", "--no-warn-unused-ignores", "--cache-dir", os.devnull, *FILES],
            # -O2 and link-time optimization make a member no faster.
            opt_level=os.environ.get("MYPYC_OPT_LEVEL", "1"),
            debug_level="0",
            multi_file=True,
            group_name="kvstore_compiled",
            target_dir=str(Path("c").resolve()),
        )
    for path in (STAGE / "c").glob("__native*.c"):
        path.write_text(corrected(path.read_text("utf-8")), "utf-8")
    # -w: generated code warns differently with each compiler, and mypyc makes warnings errors.
    flags = ["-w", "-fno-semantic-interposition", "-DNDEBUG"]
    for extension in found:
        extension.sources = [os.path.relpath(file) for file in extension.sources]  # setuptools refuses absolute ones
        extension.extra_compile_args = [*extension.extra_compile_args, *flags]
    return found


class BuildOnAllCores(build_ext):
    """Nearly all C files belong to one extension, whose files setuptools would compile one after the other."""

    def build_extensions(self) -> None:
        one = self.compiler.compile

        def compile_all(files: list[str], **options: Any) -> list[str]:
            return [made for each in pool.map(lambda file: one([file], **options), files) for made in each]

        with ThreadPoolExecutor(os.cpu_count()) as pool:
            self.compiler.compile = compile_all
            super().build_extensions()


def setup_arguments(commands: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of `setup` for the compiled build. `commands` are those of the plain build."""
    if "bdist_wheel" not in sys.argv:
        # An isolated build installs these before it builds the wheel. mypyc needs the types of the dependencies.
        project = tomllib.loads(Path("pyproject.toml").read_text())
        return {"setup_requires": [*project["dependency-groups"]["compile"], *project["project"]["dependencies"]]}
    return {
        "ext_modules": extensions(),
        "cmdclass": commands | {"build_ext": BuildOnAllCores},
        "options": {"build": {"build_base": str(STAGE / "build")}},  # which holds no module of an earlier build
    }
