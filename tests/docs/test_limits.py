"""docs/reference/limits.md states a limit for every field of the log whose size a sender can choose."""

import re
from pathlib import Path

from kvstore.pb.command_pb2 import MemberChange, Request

PAGE = Path(__file__).parents[2] / "docs/reference/limits.md"


def test_every_variable_length_field_in_the_log_has_a_documented_limit() -> None:
    messages, fields = [Request.DESCRIPTOR, MemberChange.DESCRIPTOR], set()
    for message in messages:
        for field in message.fields:
            if field.is_repeated or field.type in (field.TYPE_STRING, field.TYPE_BYTES):
                fields.add(f"{message.name}.{field.name}")
            inner = field.message_type
            if inner is not None and inner not in messages and not inner.GetOptions().map_entry:
                messages.append(inner)
    section = PAGE.read_text().partition("\n## Fields of logged requests\n")[2].partition("\n## ")[0]
    assert set(re.findall(r"`([A-Z]\w+\.\w+)`", section)) == fields
