"""The pages of limits have the current numbers, and a limit for every logged field whose size a sender chooses."""

import re
from pathlib import Path

import pytest

from kvstore.pb.command_pb2 import MemberChange, Request
from tools.record_limits import FIELDS_PAGE, NUMBERS, page, size, with_numbers


@pytest.mark.parametrize("path", NUMBERS, ids=lambda path: path.name)
def test_the_numbers_are_current(path: Path) -> None:
    assert path.read_text() == page(path), "run `python -m tools.record_limits`"


def test_stale_numbers_are_replaced() -> None:
    stale = "| a page | 500 tasks or 64 KiB. |"
    assert with_numbers(stale, "{} tasks or {}", [1000, size(3 << 19)]) == "| a page | 1,000 tasks or 1.5 MiB. |"


def test_a_passage_that_is_missing_from_the_page_is_an_error() -> None:
    with pytest.raises(LookupError, match="has no passage"):
        with_numbers("| a page | 500 items |", "{} tasks", [1000])


def test_every_variable_length_field_in_the_log_has_a_documented_limit() -> None:
    messages = [Request.DESCRIPTOR, MemberChange.DESCRIPTOR]
    fields = set()
    for message in messages:
        for field in message.fields:
            if field.is_repeated or field.type in (field.TYPE_STRING, field.TYPE_BYTES):
                fields.add(f"{message.name}.{field.name}")
            inner = field.message_type
            if inner is not None and inner not in messages and not inner.GetOptions().map_entry:
                messages.append(inner)
    assert set(re.findall(r"`([A-Z]\w+\.\w+)`", FIELDS_PAGE.read_text())) == fields
