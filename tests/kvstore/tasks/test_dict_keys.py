"""A dict must not lose entries when its keys are converted to JSON strings."""

from datetime import date
from typing import Any

import pytest

from kvstore.client.durations import InvalidOption
from kvstore.tasks.signature import Signature

DAY = date(2027, 1, 31)


def signature(hint: Any) -> Signature:
    def echo(value: Any) -> None: ...

    echo.__annotations__ = {"value": hint, "return": hint}
    return Signature("echo", echo)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Any, {1: "a", "1": "b"}),
        (dict, {"null": "a", None: "b"}),
        (dict[str, Any], {"inner": [{True: "a", "true": "b"}]}),
        (Any, {-1.5e-9: "a", "-1.5e-09": "b"}),
        (dict[int, str], {1: "a", "1": "b"}),
        (dict[date, str], {DAY: "a", "2027-01-31": "b"}),
    ],
)
def test_keys_that_would_collide_in_json_are_rejected(hint: Any, value: Any) -> None:
    with pytest.raises(InvalidOption, match="two keys"):
        signature(hint).encode_arguments([value], {})
    with pytest.raises(InvalidOption, match="two keys"):
        signature(hint).encode_result(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[int | str, int], {1: 1, "1": 2, '{"$key": 1}': 3}),
        (dict[str | None, int], {None: 1, "null": 2}),
        (dict[date | str, int], {DAY: 1, "2027-01-31": 2}),
        (dict[tuple[int, int] | str, int], {(1, 2): 1, "[1, 2]": 2}),
    ],
)
def test_keys_annotated_with_a_union_keep_their_types(hint: Any, value: Any) -> None:
    echo = signature(hint)
    assert echo.decode_arguments(echo.encode_arguments([value], {})) == ([value], {})
    assert echo.decode_result(echo.encode_result(value)) == value


def test_keys_without_an_annotation_arrive_as_text_with_a_warning() -> None:
    echo = signature(Any)
    echo.encode_result({"1": "a"})
    signature(dict[int, dict[float, str]]).encode_result({1: {2.5: "a"}})
    with pytest.warns(UserWarning, match="arrive as text"):
        assert echo.decode_result(echo.encode_result([{1: "a"}, {"1": "b"}])) == [{"1": "a"}, {"1": "b"}]
