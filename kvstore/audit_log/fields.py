"""Renders the fields of a request that may be logged, as JSON values.

    PutRequest(key=b"a", value=b"secret", lease=255)   ->   {"key": "a", "lease": "ff"}

Text and bytes are shown only for the fields that are listed here, so a new field cannot leak a value or a secret.
"""

from base64 import b64encode
from typing import Any, Final, NamedTuple, final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from kvstore.common.accesses import MESSAGES_MAX
from kvstore.common.redaction import redact_urls

# The only fields of type string or bytes that are shown.
_SHOWN_TEXT_FIELDS: Final = frozenset(
    (
        "group",
        "id",
        "keep",
        "key",
        "keys",
        "name",
        "names",
        "owner",
        "pattern",
        "peerURLs",
        "peer_urls",
        "prefix",
        "queue",
        "queues",
        "range_end",
        "role",
        "stop_keeping",
        "stream",
        "topic",
        "user",
        "version",
    )
)
# These fields are never shown, whatever their type.
_HIDDEN_FIELDS: Final = frozenset(
    ("token", "by", "minimum", "maximum", "headers", "trace_context", "checkpoint", "beats", "starting", "stalled")
)
_HEX_FIELDS: Final = frozenset(("ID", "memberID", "targetID", "member", "lease", "worker"))  # as kvctl prints them


class Rendered(NamedTuple):
    message: Message
    fields: dict[str, Any]


@final
class Renderer:
    """Renders the messages of one request, and truncates what is too long.

    Protobuf treats false and an enum's first value as unset. `shows_defaults` shows them anyway, so that the grant of a
    READ permission, for example, says READ.
    """

    def __init__(self, text_max: int, *, shows_defaults: bool) -> None:
        self._text_max = text_max
        self._shows_defaults = shows_defaults
        self._message_count = 0
        self._rendered: list[Rendered] = []
        self.is_truncated = False

    def render(self, message: Message) -> dict[str, Any]:
        """Return the fields of a message that may be logged, including those of nested messages."""
        self._message_count += 1
        shown: dict[str, Any] = {}
        for field, value in self._fields_of(message):
            if not _may_show(field):
                continue
            if field.is_repeated:
                shown[field.name] = self._list_to_json(field, value)
            elif isinstance(value, bytes) and not _is_utf8(value):
                shown[f"{field.name}_base64"] = b64encode(self._truncate(value, self._text_max)).decode()
            else:
                shown[field.name] = self._to_json(field, value)

        self._rendered.append(Rendered(message, shown))
        return shown

    def take_rendered(self) -> list[Rendered]:
        """Return every message that was rendered since the last call, each after the messages nested in it."""
        rendered = self._rendered
        self._rendered = []
        return rendered

    def _fields_of(self, message: Any) -> list[tuple[Any, Any]]:
        """Return the (descriptor, value) of each field that counts as set."""
        fields: list[tuple[Any, Any]] = message.ListFields()
        if self._shows_defaults:
            for field in message.DESCRIPTOR.fields:
                if field.type in (FieldDescriptor.TYPE_ENUM, FieldDescriptor.TYPE_BOOL) and not field.has_presence:
                    fields.append((field, getattr(message, field.name)))
        return fields

    def _list_to_json(self, field: Any, values: Any) -> list[Any]:
        """Convert the values of a repeated field, until too many messages of the request have been rendered."""
        converted = []
        for value in self._truncate(values, MESSAGES_MAX):
            if self._message_count > MESSAGES_MAX:
                self.is_truncated = True
                break
            converted.append(self._to_json(field, value))
        return converted

    def _truncate(self, value: Any, length_max: int) -> Any:
        if len(value) > length_max:
            self.is_truncated = True
        return value[:length_max]

    def _to_json(self, field: Any, value: Any) -> Any:
        """Convert the value of a field to what the event's JSON has for it."""
        if field.message_type is not None:
            return self.render(value)
        if isinstance(value, bytes):
            return self._truncate(value, self._text_max).decode(errors="backslashreplace")
        if isinstance(value, str):
            return redact_urls(self._truncate(value, self._text_max))
        if field.enum_type is not None and value in field.enum_type.values_by_number:
            return field.enum_type.values_by_number[value].name
        return f"{value:x}" if field.name in _HEX_FIELDS else value


def _may_show(field: Any) -> bool:
    if field.name in _HIDDEN_FIELDS:
        return False
    if field.type in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
        return field.name in _SHOWN_TEXT_FIELDS
    return True


def _is_utf8(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return True
