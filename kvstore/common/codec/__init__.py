"""Converts arguments and results to JSON data and back, as their type annotations say.

A payload never names a class to import. It can only become an instance of a type that the function declares. Values
that are JSON data already are left as they are.
"""

from kvstore.common.codec.decoding import decode
from kvstore.common.codec.encoding import encode
from kvstore.common.codec.hints import is_plain, resolve
from kvstore.common.codec.losses import check_keys, skipped_fields
from kvstore.common.codec.untyped import decode_untagged, dump_untyped, encode_tagged, encode_untyped, key_warning

__all__ = [
    "check_keys",
    "decode",
    "decode_untagged",
    "dump_untyped",
    "encode",
    "encode_tagged",
    "encode_untyped",
    "is_plain",
    "key_warning",
    "resolve",
    "skipped_fields",
]
