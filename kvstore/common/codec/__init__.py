"""Converts arguments and results to JSON data and back, as their type annotations say.

A payload never names a class to import. It can only become an instance of a type that the function declares. Values
that are JSON data already are left as they are.

A `datetime` keeps its offset from UTC but not its time zone, so convert it with `astimezone` before adding days across
a change of daylight saving time.

The keys of a dict arrive as the type that the annotation names, as in `dict[int, str]`. Without one, a key that is not
text would arrive as text, which `check_keys` detects. A dict in which two keys would become the same is refused.

A pydantic model is refused if a field that was set would be lost, such as a secret or an excluded one. A field that is
`None` by default and was not set arrives unset; other defaults arrive as set.
"""

from kvstore.common.codec.decoding import decode
from kvstore.common.codec.encoding import encode
from kvstore.common.codec.hints import is_plain, resolve
from kvstore.common.codec.losses import check_keys, skipped_fields
from kvstore.common.codec.misplaced_text import has_misplaced_text
from kvstore.common.codec.untyped import (
    change_of,
    decode_untagged,
    dump_untyped,
    encode_tagged,
    encode_untyped,
    key_warning,
    loss_of,
)

__all__ = [
    "change_of",
    "check_keys",
    "decode",
    "decode_untagged",
    "dump_untyped",
    "encode",
    "encode_tagged",
    "encode_untyped",
    "has_misplaced_text",
    "is_plain",
    "key_warning",
    "loss_of",
    "resolve",
    "skipped_fields",
]
