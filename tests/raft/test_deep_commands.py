"""A command must be one that every member can decode, or only some of them would apply it."""

from typing import Any

import pytest

from raft.member.state import decode, encode_command


def nested(depth: int) -> Any:
    value: Any = 0
    for level in range(depth):
        value = [value] if level % 2 else {"inner": value}
    return value


def test_command_that_is_too_deep_for_a_released_member_is_refused() -> None:
    with pytest.raises(ValueError, match="nested"):
        encode_command(nested(1000))


@pytest.mark.parametrize("command", [nested(900), [[]] * 2000, "[" * 2000, b"[" * 2000], ids=type)
def test_command_with_many_brackets_is_accepted(command: Any) -> None:
    assert decode(encode_command(command)) == command
