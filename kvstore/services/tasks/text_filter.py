"""The text filter of a list. 1042 finds 1042.5 but not 10420. A deletion takes only whole matches, so neither."""

import json
import re
from contextlib import suppress
from functools import lru_cache
from typing import Final

from kvstore.common.task_calls import call_arguments
from kvstore.common.task_rules import asked_id
from kvstore.pb.tasks_pb2 import Task

# The scripts in which no space ends a word: Thai, Lao, Burmese, Khmer, Japanese, Chinese and Korean.
_MARKED: Final = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # the first four, whose vowel marks \w does not match
_UNSPACED: Final = rf"{_MARKED}\u3005-\u9fff\uac00-\ud7af\uff66-\uff9f\U00020000-\U0003ffff"
_LETTER: Final = rf"[^\W_{_UNSPACED}]"  # or digit
_EMAIL: Final = re.compile(r"[^\s@]+@[^\s@]+")
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_ESCAPE: Final = re.compile(r"\\(?:u....|.)")  # in JSON


def contains(task: Task, continued: bytes, text: str, *, whole: bool = False) -> bool:
    """Whether the text is in the id, in the arguments, or in those with which a run has continued as new.

    whole: ignore a match that may be a part of a longer number, email address, or word of a script without spaces.
    """
    if text == task.id or _has_words(asked_id(task.id), text, whole):
        return True
    return any(_has_argument(payload, text, whole) for payload in (task.payload, continued) if payload)


def _has_argument(payload: bytes, text: str, whole: bool) -> bool:
    if _EMAIL.fullmatch(text):
        may_match = (json.dumps(text)[1:-1].lower().encode() if text.isascii() else b"@") in payload.lower()
    else:
        may_match = any(one.encode() in payload for one in (text, json.dumps(text)[1:-1]))
    if not may_match:
        return False  # this spares most payloads the parsing
    if (arguments := call_arguments(payload)) is not None:
        with suppress(RecursionError):
            searched = _plain_json(arguments)
            return _has_words(searched, text, whole) or _has_words(searched, _plain_json(text)[1:-1], whole)
    return _has_words(payload.decode(errors="replace"), text, whole)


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
        searched = _UUID.sub("\0", searched)
    return _pattern(text, whole).search(searched) is not None


@lru_cache(maxsize=64)
def _pattern(text: str, whole: bool) -> re.Pattern[str]:
    before = "" if re.match(f"[{_UNSPACED}]", text[0]) else f"(?<!{_LETTER})"
    after = "" if re.match(f"[{_UNSPACED}]", text[-1]) else f"(?!{_LETTER})"
    if not whole:
        return re.compile(before + re.escape(text) + after)
    before = before or rf"(?<![^\W_]|[{_MARKED}])"
    after = after or rf"(?![^\W_]|[{_MARKED}])"
    if text[0].isdigit():
        before += r"(?<!\d\.)(?<![\[,:]-)"  # a fraction, or a negative number in JSON
    if text[-1].isdigit():
        after += r"(?!\.\d)"
    if _EMAIL.fullmatch(text):
        before = rf"{before}(?<![._+-])(?<!\w')"
        after = rf"{after}(?![.-]{_LETTER})"
    return re.compile(before + re.escape(text) + after)
