"""The text filter of a list of tasks, which matches at the boundaries of words.

    the query    finds              but not
    1042         order-1042         10420, or a group of digits within a UUID
    ann@x.co     Ann@X.co           joann@x.co

Only an email address is matched in any case. A *whole* match, which is used for deleting tasks, is stricter: 1042 then
does not find 1042.5, and ann@x.co does not find ann@x.co.uk.

In a script without spaces between words, such as Chinese, any substring matches. A match inside a longer run of such
text is only partial.
"""

import json
import re
from contextlib import suppress
from functools import cached_property, lru_cache
from typing import Final, final

from kvstore.common.queues.task_calls import call_arguments
from kvstore.common.queues.task_rules import asked_id
from kvstore.pb.tasks_pb2 import Task

# These scripts do not separate words by spaces, so a match may begin and end anywhere in them.
_THAI_LAO_BURMESE_KHMER: Final = r"\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff"  # \w does not match their vowel marks
_CHINESE_JAPANESE_KOREAN: Final = r"\u3005-\u9fff\uac00-\ud7af\uff66-\uff9f\U00020000-\U0003ffff"
_UNSPACED: Final = _THAI_LAO_BURMESE_KHMER + _CHINESE_JAPANESE_KOREAN

_LETTER: Final = rf"[^\W_{_UNSPACED}]"  # a letter or digit of a script with spaces
_ANY_LETTER: Final = rf"[^\W_]|[{_THAI_LAO_BURMESE_KHMER}]"  # a letter or digit of any script
_EMAIL: Final = re.compile(r"[^\s@]+@[^\s@]+")  # such as ann@example.com
_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_ESCAPE: Final = re.compile(r"\\(?:u....|.)")  # an escape sequence of JSON, such as \n or \u00e9


def contains(task: Task, restart_payload: bytes, text: str, *, whole: bool = False) -> bool:
    """Whether the text is in the task's id, in its arguments, or in `restart_payload`.

    restart_payload: the encoded arguments with which a workflow run has last restarted itself, or b"".
    whole: ignore a match that may be a part of a longer number, email address, or word of a script without spaces.
    """
    query = _query(text, whole)
    submitted_id = asked_id(task.id)  # without the prefix that the cluster adds if an id is taken
    if text == task.id or query.is_in_text(submitted_id):
        return True
    return any(query.is_in_payload(payload) for payload in (task.payload, restart_payload) if payload)


@lru_cache(maxsize=64)
def _query(text: str, whole: bool) -> _Query:
    return _Query(text, whole)


@final
class _Query:
    def __init__(self, text: str, whole: bool) -> None:
        self._text = text
        self._whole = whole
        self._is_email = _EMAIL.fullmatch(text) is not None
        self._needle = text.lower() if self._is_email else text

    def is_in_text(self, content: str) -> bool:
        if self._is_email:
            content = content.lower()
        if self._needle not in content:
            return False
        if not _UUID.search(self._needle):
            content = _UUID.sub("\0", content)  # the groups of a UUID are not words
        return self._pattern.search(content) is not None

    def is_in_payload(self, payload: bytes) -> bool:
        if not self._may_be_in(payload):
            return False
        arguments = call_arguments(payload)
        if arguments is not None:
            with suppress(RecursionError):  # arguments that are nested too deeply are searched as plain text
                return self._is_in_arguments(arguments)
        return self.is_in_text(payload.decode(errors="replace"))

    def _may_be_in(self, payload: bytes) -> bool:
        """Search the raw bytes, so that most payloads need not be parsed."""
        json_text = json.dumps(self._text)[1:-1]  # without the quotes
        if not self._is_email:
            return self._text.encode() in payload or json_text.encode() in payload
        if self._text.isascii():  # bytes can be lowered only if they are ASCII
            return json_text.lower().encode() in payload.lower()
        return b"@" in payload

    def _is_in_arguments(self, arguments: object) -> bool:
        # Encode the arguments again, so that a letter that the client has escaped is searched as that letter.
        content = _json_with_escapes_blanked(arguments)
        if self.is_in_text(content):  # the query may be a piece of JSON, such as "user":7
            return True
        # Or it is a part of a string, in which its quotes and line breaks have been blanked.
        blanked_text = _json_with_escapes_blanked(self._text)[1:-1]  # without the quotes
        return _query(blanked_text, self._whole).is_in_text(content)

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        return re.compile(self._start_boundary() + re.escape(self._needle) + self._end_boundary())

    def _start_boundary(self) -> str:
        """Return the assertions about what must not precede a match."""
        boundary = ""
        if not _is_unspaced(self._needle[0]):
            boundary = f"(?<!{_LETTER})"
        elif self._whole:
            boundary = f"(?<!{_ANY_LETTER})"

        if self._whole and self._needle[0].isdigit():
            boundary += r"(?<!\d\.)(?<![\[,:]-)"  # 5 must not match in 1.5, or in the JSON [-5]
        if self._whole and self._is_email:
            boundary += r"(?<![._+-])(?<!\w')"  # neil@x.org must not match in a.neil@x.org or o'neil@x.org
        return boundary

    def _end_boundary(self) -> str:
        """Return the assertions about what must not follow a match."""
        boundary = ""
        if not _is_unspaced(self._needle[-1]):
            boundary = f"(?!{_LETTER})"
        elif self._whole:
            boundary = f"(?!{_ANY_LETTER})"

        if self._whole and self._needle[-1].isdigit():
            boundary += r"(?!\.\d)"  # 1 must not match in 1.5
        if self._whole and self._is_email:
            boundary += rf"(?![.-]{_LETTER})"  # ann@x.co must not match in ann@x.co.uk
        return boundary


def _json_with_escapes_blanked(value: object) -> str:
    r"""Return JSON with a NUL for each escape sequence. Otherwise "one\ntwo" would seem to have the word "ntwo"."""
    return _ESCAPE.sub("\0", json.dumps(value, ensure_ascii=False, separators=(",", ":")))


def _is_unspaced(character: str) -> bool:
    return re.match(f"[{_UNSPACED}]", character) is not None
