"""The text filter of a list of tasks, which matches at the boundaries of words.

The text 1042 finds 1042.5, but not 10420. A *whole* match is stricter, and finds neither of the two.
Deleting tasks by a text uses whole matches.
"""

import json
import re
from contextlib import suppress
from functools import lru_cache
from typing import Final

from kvstore.common.task_calls import call_arguments
from kvstore.common.task_rules import asked_id
from kvstore.pb.tasks_pb2 import Task

# A word need not end at a space in Thai, Lao, Burmese, Khmer, Japanese, Chinese and Korean.
# The first four also have a constant of their own, because \w does not match their vowel marks.
_SCRIPTS_WITH_MARKS: Final = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"
_UNSPACED: Final = rf"{_SCRIPTS_WITH_MARKS}\u3005-\u9fff\uac00-\ud7af\uff66-\uff9f\U00020000-\U0003ffff"
_LETTER: Final = rf"[^\W_{_UNSPACED}]"  # a letter or digit of a script with spaces
_ANY_LETTER: Final = rf"[^\W_]|[{_SCRIPTS_WITH_MARKS}]"  # a letter or digit of any script
_EMAIL: Final = re.compile(r"[^\s@]+@[^\s@]+")  # such as ann@example.com
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_ESCAPE: Final = re.compile(r"\\(?:u....|.)")  # an escape sequence of JSON, such as \n or \u00e9


def contains(task: Task, restart_payload: bytes, text: str, *, whole: bool = False) -> bool:
    """Whether the text is in the task's id, in its arguments, or in `restart_payload`.

    restart_payload: the encoded arguments with which a workflow run has last restarted itself, or b"".
    whole: ignore a match that may be a part of a longer number, email address, or word of a script without spaces.
    """
    if text == task.id or _has_words(asked_id(task.id), text, whole):
        return True
    return any(_has_argument(payload, text, whole) for payload in (task.payload, restart_payload) if payload)


def _has_argument(payload: bytes, text: str, whole: bool) -> bool:
    if not _may_contain(payload, text):
        return False
    arguments = call_arguments(payload)
    if arguments is not None:
        with suppress(RecursionError):  # arguments that are nested too deeply are searched as plain text
            # Encode the arguments again, so that a letter that the client has escaped is searched as that letter.
            searched = _plain_json(arguments)
            escaped_text = _plain_json(text)[1:-1]  # without the quotes
            return _has_words(searched, text, whole) or _has_words(searched, escaped_text, whole)
    return _has_words(payload.decode(errors="replace"), text, whole)


def _may_contain(payload: bytes, text: str) -> bool:
    """Search the raw bytes, so that most payloads need not be parsed."""
    escaped_text = json.dumps(text)[1:-1]  # without the quotes
    if not _EMAIL.fullmatch(text):
        return text.encode() in payload or escaped_text.encode() in payload
    # The case of an email address is ignored, but bytes can be lowered only if they are ASCII.
    if text.isascii():
        return escaped_text.lower().encode() in payload.lower()
    return b"@" in payload


def _plain_json(value: object) -> str:
    """Return JSON in which a NUL stands for each escape sequence, whose letters would join the next word."""
    return _ESCAPE.sub("\0", json.dumps(value, ensure_ascii=False, separators=(",", ":")))


def _has_words(searched: str, text: str, whole: bool) -> bool:
    if _EMAIL.fullmatch(text):
        searched = searched.lower()
        text = text.lower()
    if text not in searched:
        return False
    if not _UUID.search(text):
        searched = _UUID.sub("\0", searched)  # the groups of a UUID are not words
    return _pattern(text, whole).search(searched) is not None


@lru_cache(maxsize=64)
def _pattern(text: str, whole: bool) -> re.Pattern[str]:
    return re.compile(_start_boundary(text, whole) + re.escape(text) + _end_boundary(text, whole))


def _start_boundary(text: str, whole: bool) -> str:
    """Return the assertions about what must not precede a match."""
    boundary = ""
    if not _is_unspaced(text[0]):
        boundary = f"(?<!{_LETTER})"
    elif whole:
        boundary = f"(?<!{_ANY_LETTER})"

    if whole and text[0].isdigit():
        boundary += r"(?<!\d\.)(?<![\[,:]-)"  # 5 must not match in 1.5, or in the JSON [-5]
    if whole and _EMAIL.fullmatch(text):
        boundary += r"(?<![._+-])(?<!\w')"  # neil@x.org must not match in a.neil@x.org or o'neil@x.org
    return boundary


def _end_boundary(text: str, whole: bool) -> str:
    """Return the assertions about what must not follow a match."""
    boundary = ""
    if not _is_unspaced(text[-1]):
        boundary = f"(?!{_LETTER})"
    elif whole:
        boundary = f"(?!{_ANY_LETTER})"

    if whole and text[-1].isdigit():
        boundary += r"(?!\.\d)"  # 1 must not match in 1.5
    if whole and _EMAIL.fullmatch(text):
        boundary += rf"(?![.-]{_LETTER})"  # ann@x.co must not match in ann@x.co.uk
    return boundary


def _is_unspaced(character: str) -> bool:
    return re.match(f"[{_UNSPACED}]", character) is not None
