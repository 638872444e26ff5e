"""Reads .env files: NAME=VALUE, with comments, `export` and quotes. Variables are not expanded."""

import re
from typing import Final

from kvstore.kvctl.importing.records import Problem, Reading, Records, Unreadable, text_record
from kvstore.kvctl.importing.text import has_content

# `NAME=` or `export NAME =`. [^\S\n] is any whitespace within a line.
ASSIGNMENT: Final = re.compile(r"[^\S\n]*(?:export[^\S\n]+)?(?P<name>\w[\w./-]*)[^\S\n]*=")
NOT_EXPANDED: Final = "variables such as ${NAME} are stored as written, not expanded"
_TEXT_AFTER_QUOTE: Final = "text follows the closing quote; check the quotes, or name the dialect with --format"
# "text with \" escapes" or 'literal text'. Both may span lines.
_QUOTED: Final = re.compile(r"""[ \t]*(?:"([^"\\]*(?:\\.[^"\\]*)*)"|'([^']*)')""", re.DOTALL)
_COMMENT: Final = re.compile(r"[ \t]#.*")  # `a #b` has a comment, and `a#b` has none
_VARIABLE: Final = re.compile(r"(?<!\\)\$[{(A-Za-z_]")  # $NAME, ${NAME} or $(command), but not \$NAME
_WINDOWS_PATH: Final = re.compile(r"[A-Za-z]:\\[^\\]")  # C:\temp, but not C:\\temp
_ESCAPE: Final = re.compile(r"\\(?P<character>.)", re.DOTALL)  # such as \n
_UNESCAPED: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$", "`": "`", "\n": ""}


def read_env(text: str, options: Reading) -> Records:
    text += "\n"  # so that the last line ends like the others
    start = 0
    line_number = 1
    while start < len(text):
        end = text.index("\n", start)
        location = f"line {line_number}"
        if assignment := ASSIGNMENT.match(text, start):
            name = assignment["name"]
            if quoted := _QUOTED.match(text, assignment.end()):
                end = text.index("\n", quoted.end())  # the closing quote may be on a later line
                if _is_stray_text(text[quoted.end() : end]):
                    yield Problem(location, _TEXT_AFTER_QUOTE)
                else:
                    yield text_record(location, name, _quoted_value(quoted, location, options))
            else:
                yield text_record(location, name, _bare_value(text[assignment.end() : end], location, options))
        elif has_content(text[start:end]):
            yield Problem(location, "not of the form NAME=VALUE")
        line_number += text.count("\n", start, end + 1)
        start = end + 1


def _is_stray_text(after_quote: str) -> bool:
    rest = after_quote.lstrip(" \t")
    return bool(rest) and not rest.startswith("#")


def _quoted_value(quoted: re.Match[str], location: str, options: Reading) -> str:
    double_quoted, single_quoted = quoted.groups()
    if double_quoted is None:
        return single_quoted

    if _VARIABLE.search(double_quoted):
        options.warn(NOT_EXPANDED, location)
    if _WINDOWS_PATH.match(double_quoted):  # backslashes in a path such as "C:\temp" are not escapes
        return double_quoted
    return _ESCAPE.sub(_unescape, double_quoted)


def _unescape(escape: re.Match[str]) -> str:
    """Return what an escape sequence stands for. An unknown sequence stays as it is written."""
    return _UNESCAPED.get(escape["character"], escape.group())


def _bare_value(text: str, location: str, options: Reading) -> str:
    if text.lstrip().startswith(("'", '"')):
        raise Unreadable(f"{location}: the quote is never closed; the file may be truncated")
    if text.lstrip().startswith("`"):
        raise Unreadable(
            f"{location}: backticks are quotes for Node and text for Python; "
            "pass --format env-node or --format env-python"
        )

    value = _COMMENT.sub("", text).strip(" \t")
    if _VARIABLE.search(value):
        options.warn(NOT_EXPANDED, location)
    return value
