"""`make build`: a wheel in which mypyc has compiled what each request passes. Needs a C compiler and Python's headers.

It works on a copy of the checkout in build/compiled, where tests and benchmarks can then run with the compiled modules.
What only the compiler has to know of classes is written into that copy, so the source stays plain Python.
"""

import ast
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parent.parent
COPY: Final = ROOT / "build" / "compiled"
MODULES: Final = {
    "raft": "apply changes codec commit_notifier compaction failpoints messages node proposal_routing proposals ready "
    "thrifty_replication ticker types varint waiters",
    "raft/core": "election following log membership progress quorum raw_node reads replication roles snapshots state "
    "step transfer ports",
    "raft/storage": "base cache directory file_system record recovery segment segmented",
    "kvstore/common": "histogram key_ranges",
    "kvstore/mvcc": "encoding events history/records live range receipts scans schema store transaction ttls",
    "kvstore/state": "applier checks command compares counters expiry keys operations origins plain_puts receipts txn",
    "kvstore/state/queues": "assignment attempts dispatch fast_path lifecycle queue_state rows submission "
    "subscriptions tasks timer_rows timers",
    "kvstore/server": "leases lessor members/traffic",
    "kvstore/server/requests": "batcher claims entry_clock headers linger proposal reads",
    "kvstore/services": "kv lease",
    "kvstore/services/queues": "attempt_encoder checks completions tasks workers",
    "kvstore/rpc/http2": "connection frames headers hpack outbox",
    "kvstore/rpc/wire": "deadlines framing headers metadata session",
    "kvstore/rpc/server": "fast_path request_parsing session",
    "kvstore/rpc/client": "nghttp2 sending session stream",
}
FILES: Final = [f"{folder}/{name}.py" for folder, names in MODULES.items() for name in names.split()]
_ERRORS: Final = ("Error", "Exception")
SETUP: Final = f"""
import os
from concurrent.futures import ThreadPoolExecutor
from mypyc.build import mypycify
from setuptools import setup
from setuptools.command.build_ext import build_ext

class OnAllCores(build_ext):
    def build_extensions(self):
        one = self.compiler.compile
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            self.compiler.compile = lambda files, **how: sum(pool.map(lambda file: one([file], **how), files), [])
            super().build_extensions()

modules = mypycify({FILES!r}, opt_level="1", debug_level="0", multi_file=True, group_name="kvstore_compiled")
setup(ext_modules=modules, cmdclass=dict(build_ext=OnAllCores))
"""


def decorators(class_: ast.ClassDef) -> list[str]:
    bases = {ast.unparse(base) for base in class_.bases}
    if any(base.endswith(_ERRORS) for base in bases):
        return ["mypyc_attr(native_class=False)"]
    if bases & {"ABC", "LogReader", "LogStorage"}:  # others extend these, such as the simulator
        return ["mypyc_attr(allow_interpreted_subclasses=True)"]
    return []


def _check(file: str, body: list[ast.stmt]) -> None:
    """Compiled code that waits while it handles an exception leaves that exception to all other tasks."""
    blocks = [node for part in body for node in ast.walk(part) if isinstance(node, ast.Try)]
    for node in [node for block in blocks for part in (*block.handlers, *block.finalbody) for node in ast.walk(part)]:
        if isinstance(node, ast.Await):
            sys.exit(f"{file}:{node.lineno}: a module that awaits in `except` or `finally` cannot be compiled")


def annotated(file: str) -> str:
    """The decorators take the place of empty lines, so a traceback has the line numbers of the source."""
    text = (ROOT / file).read_text()
    lines, (docstring, *body) = text.split("\n"), ast.parse(text).body
    _check(file, body)
    for class_ in body:
        if isinstance(class_, ast.ClassDef):
            top = min(one.lineno for one in (class_, *class_.decorator_list))
            for above, decorator in enumerate(decorators(class_), 2):
                assert not lines[top - above], f"{file}: no empty lines above {class_.name}"
                lines[top - above] = f"@{decorator}"
                lines[docstring.end_lineno or 0] = "from mypy_extensions import mypyc_attr"
    return "\n".join(lines)


def copy_checkout(to: Path) -> None:
    shutil.rmtree(to, ignore_errors=True)
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for file in listed.splitlines():
        (to / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / file, to / file, follow_symlinks=False)


def main() -> None:
    copy_checkout(COPY)
    for file in FILES:
        (COPY / file).write_text(annotated(file))
    project = COPY / "pyproject.toml"  # the decorators are imported at run time, too
    project.write_text(project.read_text().replace("\ndependencies = [", '\ndependencies = ["mypy-extensions>=1.1",'))
    (COPY / "setup.py").write_text(SETUP)
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "."]
    subprocess.run(build, cwd=COPY, check=True, env={"CFLAGS": "-fno-semantic-interposition -DNDEBUG", **os.environ})
    [wheel] = COPY.glob("*.whl")
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(COPY, [name for name in packed.namelist() if name.endswith(".so")])
    (ROOT / "dist").mkdir(exist_ok=True)
    print(shutil.copy(wheel, ROOT / "dist"))


if __name__ == "__main__":
    main()
