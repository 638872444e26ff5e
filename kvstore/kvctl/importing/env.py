"""Reads .env files: NAME=VALUE, with comments, `export` and quotes. Variables are not expanded."""

import re
from typing import Final

from kvstore.kvctl.importing.records import Problem, Reading, Records, Unreadable, text_record

ASSIGNMENT: Final = re.compile(r"[^\S\n]*(?:export[^\S\n]+)?(\w[\w./-]*)[^\S\n]*=")
NOT_EXPANDED: Final = "variables such as ${NAME} are stored as written, not expanded"
_QUOTED: Final = re.compile(r"""[ \t]*(?:"([^"\\]*(?:\\.[^"\\]*)*)"|'([^']*)')""", re.DOTALL)
_COMMENT: Final = re.compile(r"[ \t]#.*")
_VARIABLE: Final = re.compile(r"(?<!\\)\$[{(A-Za-z_]")
_WINDOWS_PATH: Final = re.compile(r"[A-Za-z]:\\[^\\]")
_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", '"': '"', "\\": "\\", "$": "$", "`": "`", "\n": ""}


def read_env(text: str, reading: Reading) -> Records:
    text += "\n"
    start = 0
    line = 1
    while start < len(text):
        end = text.index("\n", start)
        place = f"line {line}"
        if assignment := ASSIGNMENT.match(text, start):
            quoted = _QUOTED.match(text, assignment.end())
            end = text.index("\n", quoted.end()) if quoted else end
            rest = text[(quoted or assignment).end() : end]
            if not quoted and rest.lstrip().startswith(("'", '"')):
                raise Unreadable(f"{place}: the quote is never closed; the file may be truncated")
            if not quoted and rest.lstrip().startswith("`"):
                raise Unreadable(
                    f"{place}: backticks are quotes for Node and text for Python; "
                    "pass --format env-node or --format env-python"
                )
            try:
                value = _value(quoted, rest)
            except ValueError as error:
                yield Problem(place, str(error))
            else:
                if _VARIABLE.search((quoted[1] or "") if quoted else value):
                    reading.warn(NOT_EXPANDED, place)
                yield text_record(place, assignment[1], value)
        elif text[start:end].strip()[:1] not in ("", "#"):
            yield Problem(place, "not of the form NAME=VALUE")
        line += text.count("\n", start, end + 1)
        start = end + 1


def _value(quoted: re.Match[str] | None, rest: str) -> str:
    rest = _COMMENT.sub("", rest).strip(" \t")
    if quoted is None:
        return rest
    if rest and not rest.startswith("#"):
        raise ValueError("text follows the closing quote; check the quotes, or name the dialect with --format")
    if quoted[1] is None:
        return quoted[2]
    if _WINDOWS_PATH.match(quoted[1]):  # backslashes in a path such as "C:\temp" are not escapes
        return quoted[1]
    return re.sub(r"(?s)\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[0]), quoted[1])
