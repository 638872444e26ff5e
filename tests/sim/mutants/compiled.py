"""Makes one compiled build that contains all mutants, since a build for each mutant would take hours.

Each function that a mutant changes contains both the mutated and the correct body. The environment variable MUTANT
selects between them.
"""

import ast
import re
import subprocess
import sys
from pathlib import Path

from tests.sim.mutants.mutant import ROOT, Mutant, simulate
from tools.build_compiled import copy_checkout
from tools.compiler import FILES

FOLDER = ROOT / "build" / "mutants"
SWITCH = 'import os as _os\n_MUTANT = _os.environ.get("MUTANT", "")'
Function = ast.FunctionDef | ast.AsyncFunctionDef


class _Undeclared(ast.NodeTransformer):
    """Removes variable annotations, because a function with several bodies may declare each variable only once."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.stmt:
        return ast.Pass() if node.value is None else ast.Assign([node.target], node.value, lineno=0)


class _Opaque(ast.NodeTransformer):
    """Wraps constant conditions in bool(), because mypyc cannot compile the code under `if False`."""

    def visit_If(self, node: ast.If) -> ast.AST:
        test = re.sub(r"(^|and |or )(True|False)\b", r"\1bool(\2)", ast.unparse(node.test))
        node.test = ast.parse(test, mode="eval").body
        return self.generic_visit(node)


def _functions(scope: ast.Module | ast.ClassDef, within: str = "") -> dict[str, Function]:
    found = {within + one.name: one for one in scope.body if isinstance(one, Function)}
    for one in scope.body:
        if isinstance(one, ast.ClassDef):
            found |= _functions(one, f"{one.name}.")
    return found


def with_all(file: str, mutants: list[Mutant]) -> str:
    text = (ROOT / file).read_text()
    module = ast.parse(text)
    functions = _functions(module)
    right = {name: ast.dump(one) for name, one in functions.items()}
    for mutant in mutants:
        changed = ast.parse(mutant.edited(file, text))
        for name, one in _functions(changed).items():
            if ast.dump(one) != right[name]:
                is_chosen = ast.parse(f"_MUTANT == {mutant.name!r}", mode="eval").body
                functions[name].body = [
                    ast.If(is_chosen, _Opaque().visit(one).body, _Undeclared().visit(functions[name]).body)
                ]
        known = {ast.dump(one) for one in module.body}
        module.body += [
            one for one in changed.body if not isinstance(one, Function | ast.ClassDef) and ast.dump(one) not in known
        ]
    # Keep blank lines between definitions, because the build inserts code there. Ignore type errors, since a mutant may
    # have some.
    head = f'"""Mutants."""\n\n{SWITCH}'
    parts = [re.sub(r"(?m)^ .*$", r"\g<0>  # type: ignore", ast.unparse(one)) for one in module.body[1:]]
    return "\n\n\n".join([head, *parts])


def build(mutants: list[Mutant]) -> Path:
    """Build all mutants and return the folder. Mutants of uncompiled modules are applied later, one at a time."""
    copy_checkout(FOLDER)
    for file in FILES:
        if here := [one for one in mutants if file in one.files]:
            (FOLDER / file).write_text(with_all(file, here))
    subprocess.run(["git", "init", "--quiet"], cwd=FOLDER, check=True)
    subprocess.run([sys.executable, "-m", "tools.build_compiled"], cwd=FOLDER, check=True, stdout=subprocess.DEVNULL)
    built = FOLDER / "build" / "compiled"
    for level, seeds in (("raft", "1..20"), ("member", "1..3")):
        control = simulate(built, seeds, level=level)
        assert control.returncode == 0, f"it fails without a mutant: {control.stdout}{control.stderr}"
    return built
