"""Parses source files and lists their imports."""

import ast
import functools


class Source:
    """One source file: its path relative to the root, its text and its syntax tree."""

    def __init__(self, path: str, text: str) -> None:
        self.path = path
        self.text = text
        self.tree = ast.parse(text)
        self.nodes = list(ast.walk(self.tree))


@functools.cache
def imports(source: Source) -> list[tuple[int, str]]:
    """Return (line, name) for every import anywhere in the file. `from a import b` gives a.b, module or not."""
    found = []
    for node in source.nodes:
        if isinstance(node, ast.Import):
            found += [(node.lineno, alias.name) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            package = source.path.removesuffix(".py").split("/")
            start = ".".join(package[: -node.level]) + "." if node.level else ""
            module = f"{start}{node.module or ''}".rstrip(".")
            found += [(node.lineno, f"{module}.{alias.name}") for alias in node.names]
    return found
