"""Tests how kvctl parses and prints durations, sizes and quoted strings, and how it resolves its settings."""

from pathlib import Path

import pytest

from kvstore.kvctl.formats import duration, escaped, quote, size
from kvstore.kvctl.settings import resolve
from kvstore.settings.values import SettingsError, seconds


@pytest.mark.parametrize(
    ("count", "text"),
    [
        (0, "0 B"),
        (9, "9 B"),
        (999, "999 B"),
        (1000, "1.0 kB"),
        (20480, "20 kB"),
        (1234567, "1.2 MB"),
        (10**9, "1.0 GB"),
    ],
)
def test_size_is_formatted_in_decimal_units(count: int, text: str) -> None:
    assert size(count) == text


@pytest.mark.parametrize(
    ("value", "text"), [(0.002312284, "2.312284ms"), (1.5, "1.5s"), (0.00002, "20µs"), (0, "0ns"), (1, "1s")]
)
def test_duration_is_formatted_in_a_suitable_unit(value: float, text: str) -> None:
    assert duration(value) == text


def test_quote_escapes_unprintable_characters() -> None:
    assert quote(b'v\x00\x01\xff"\\\n\x7f') == r'"v\x00\x01\xff\"\\\n\u007f"'
    assert quote("é€\u00a0😀\u200b\U000e0001".encode()) == r'"é€\u00a0😀\u200b\U000e0001"'
    assert quote(b'say "a\\n"') == r'"say \"a\\n\""'
    assert escaped('"\\\a\b\f\r\t\v\x1b') == r'"\\a\b\f\r\t\v\x1b'


@pytest.mark.parametrize(("text", "value"), [("5", 5), ("5s", 5), ("500ms", 0.5), ("1m30s", 90), ("1.5s", 1.5)])
def test_duration_is_parsed_into_seconds(text: str, value: float) -> None:
    assert seconds(text, "here") == value


@pytest.mark.parametrize("text", ["", "s", "5x", "5s3", "1 s"])
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(SettingsError, match="is not a duration"):
        seconds(text, "here")


def test_flags_override_the_environment_which_overrides_the_config_file(tmp_path: Path) -> None:
    file = tmp_path / "kvctl.yaml"
    file.write_text("endpoints: [a:1, b:2]\nwrite-out: json\ncommand-timeout: 9\n")
    environment = {"KVCTL_CONFIG": str(file)}
    settings = resolve({}, environment)
    assert (settings.endpoints, settings.write_out, settings.command_timeout) == (("a:1", "b:2"), "json", 9.0)
    environment["ETCDCTL_ENDPOINTS"] = "c:3"
    assert resolve({}, environment).endpoints == ("c:3",)
    environment["KVCTL_ENDPOINTS"] = "d:4, e:5"
    assert resolve({}, environment).endpoints == ("d:4", "e:5")
    assert resolve({"endpoints": "f:6"}, environment).endpoints == ("f:6",)


def test_config_key_without_a_value_uses_the_default(tmp_path: Path) -> None:
    file = tmp_path / "kvctl.yaml"
    file.write_text("endpoints: unix:///run/a.sock\ncacert:\nuser:\ndial-timeout:\n")
    settings = resolve({"config": str(file)}, {})
    assert (settings.endpoints, settings.cacert, settings.user) == (("unix:///run/a.sock",), None, "")
