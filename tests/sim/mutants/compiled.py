"""One compiled build with all mutants in it, since a build for each would take hours.

Each function that a mutant changes gets its body beside the right one, and the variable MUTANT chooses.
"""

import ast
import subprocess
import sys
from pathlib import Path

from deploy.compiled import FILES, copy_checkout
from tests.sim.mutants.mutant import ROOT, Mutant

FOLDER = ROOT / "build" / "mutants"
SWITCH = 'import os as _os\n_MUTANT = _os.environ.get("MUTANT", "")'
Function = ast.FunctionDef | ast.AsyncFunctionDef


class _Undeclared(ast.NodeTransformer):
    """Only the first body may declare a variable's type."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.stmt:
        return ast.Pass() if node.value is None else ast.Assign([node.target], node.value, lineno=0)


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
                functions[name].body = [ast.If(is_chosen, one.body, _Undeclared().visit(functions[name]).body)]
        known = {ast.dump(one) for one in module.body}
        module.body += [
            one for one in changed.body if not isinstance(one, Function | ast.ClassDef) and ast.dump(one) not in known
        ]
    # The build writes into empty lines. A mutant need not be well typed.
    head = f'"""Mutants."""\n\n# mypy: ignore-errors\n{SWITCH}'
    return "\n\n\n".join([head, *map(ast.unparse, module.body[1:])])


def build(mutants: list[Mutant]) -> Path:
    """Returns the folder with the code. Modules that are not compiled have no mutants yet."""
    copy_checkout(FOLDER)
    for file in FILES:
        if here := [one for one in mutants if file in one.files]:
            (FOLDER / file).write_text(with_all(file, here))
    subprocess.run(["git", "init", "--quiet"], cwd=FOLDER, check=True)
    subprocess.run([sys.executable, "-m", "deploy.compiled"], cwd=FOLDER, check=True, stdout=subprocess.DEVNULL)
    return FOLDER / "build" / "compiled"
