"""Decodes the key and the value of a dump's entry, each of which is either text or base64.

The fields "key_utf8" and "value_utf8" are always text. The fields "key" and "value" can be ambiguous, because a word
such as "mode" is also valid base64: {"key": "mode", "value": "fast"} has two possible meanings.

Invalid and ambiguous fields raise ValueError, with a message for the user.
"""

import base64
import re
from contextlib import suppress
from typing import Final

from kvstore.kvctl.importing.entry_fields import Fields, field_text, has_revisions
from kvstore.kvctl.importing.trees import Mapping, Node, json_text

_BASE64_PADDING: Final = "="
# Text without the mixed case that is typical of base64: "app/host", "PORT" or "Node1".
_PLAIN_WORD: Final = re.compile(r"[a-z0-9/]+|[A-Z0-9/]+|[A-Z][a-z]+[0-9]*")


def text_key(fields: Fields) -> bytes:
    node = fields.get("key_utf8") or fields["key"]
    if isinstance(node.value, list | Mapping | None):
        raise ValueError("the key is not text")
    return _text_bytes(node)


def text_value(fields: Fields) -> bytes:
    for name in ("value_utf8", "value"):
        if name in fields:
            return _text_bytes(fields[name])
    return b""


def _text_bytes(node: Node) -> bytes:
    """Return text as it is, null as an empty value, and a list or an object as JSON."""
    if node.value is None:
        return b""
    if isinstance(node.value, str):
        return node.value.encode()
    return json_text(node).encode()


def base64_key(fields: Fields) -> bytes:
    if "key_utf8" in fields:
        return text_key(fields)
    return _decode_base64(fields, "key")


def base64_value(fields: Fields) -> bytes:
    if _has_encoded_value(fields):
        return _decode_base64(fields, "value")
    return text_value(fields)


def _has_encoded_value(fields: Fields) -> bool:
    if "value_utf8" in fields:
        return False
    return "value" in fields and fields["value"].value is not None


def _decode_base64(fields: Fields, name: str) -> bytes:
    node = fields[name]
    if isinstance(node.value, str) and not node.is_literal:  # a literal, such as 1234 or true, is never base64
        with suppress(ValueError):
            return base64.b64decode(node.value, validate=True)

    cause = f'"{name}" is not base64; for plain text, use "{name}_utf8"'
    # --no-base64 applies to the whole file, so do not suggest it for one corrupt entry of a dump.
    if name == "key" and not has_revisions(fields):
        cause += ", or pass --no-base64 if no entry is encoded"
    raise ValueError(cause)


def unambiguous_base64_key(fields: Fields) -> bytes:
    """Decode the field "key", but refuse it if it could also be meant as text."""
    key = _decode_base64(fields, "key")
    if _key_may_be_plain(fields, key):
        raise _ambiguity_error("key")
    return key


def unambiguous_base64_value(fields: Fields) -> bytes:
    """Decode the value, but refuse it if it could also be meant as text."""
    value = base64_value(fields)
    if _has_encoded_value(fields) and _PLAIN_WORD.fullmatch(field_text(fields, "value")):
        raise _ambiguity_error("value")
    return value


def _key_may_be_plain(fields: Fields, decoded_key: bytes) -> bool:
    """Return whether the key may be text that happens to be valid base64, such as "mode" or "app/host"."""
    key_text = field_text(fields, "key")
    if key_text.endswith(_BASE64_PADDING):
        return False

    # Most keys are readable. A word that is not meant as base64 usually decodes to garbage.
    decodes_to_garbage = not decoded_key.decode(errors="surrogateescape").isprintable()
    if decodes_to_garbage:
        return True

    # The key is readable both ways. Padding in the value shows that the whole entry is encoded.
    if field_text(fields, "value").endswith(_BASE64_PADDING):
        return False
    return _PLAIN_WORD.fullmatch(key_text) is not None


def _ambiguity_error(name: str) -> ValueError:
    return ValueError(
        f'"{name}" could be base64 or plain text; use "{name}_utf8" for text, '
        "or pass --base64 or --no-base64 if all entries are alike"
    )


def refuse_if_base64(fields: Fields, name: str) -> None:
    """Refuse a field that is evidently encoded. Text that happens to be valid base64 rarely decodes to more text."""
    if name in fields and _decodes_to_text(fields, name):
        raise ValueError(f'"{name}" is base64, as in any dump; omit --no-base64, or use "{name}_utf8" for text')


def _decodes_to_text(fields: Fields, name: str) -> bool:
    try:
        text = _decode_base64(fields, name).decode()
    except ValueError:  # not base64, or not UTF-8
        return False
    without_whitespace = "".join(text.split())
    return bool(text) and without_whitespace.isprintable()
