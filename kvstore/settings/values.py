"""Describes and parses settings, for both `kvstore serve` and the global options of `kvctl`.

Each raw value is stored with its origin (flag, variable or file), so that an error can name it.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from kvstore.common.durations import parse_duration
from kvstore.common.redaction import redact_urls
from kvstore.common.urls import peer_url_problem, unix_path, url_problem

SECONDS_MAX: Final = 10**8  # three years: a larger number without a unit cannot mean seconds
_INT_MAX: Final = 2**62  # the default upper bound of an integer; errors mention it only if it is exceeded


class RawValue(NamedTuple):
    text: str
    origin: str  # the flag, variable or key of a file that has set the value


RawValues: TypeAlias = dict[str, RawValue]  # by flag


class SettingsError(Exception):
    """A setting is invalid. The message says which setting, where it was set, and what to do."""

    def __init__(self, message: str) -> None:
        super().__init__(redact_urls(message))


@dataclass(frozen=True, slots=True)
class Setting:
    flag: str
    kind: str  # text, path, urls, cluster, int, bool, duration, choice:a|b
    default: str
    help: str
    panel: str = ""  # the section of the help text that lists it
    # The values that an unsupported setting accepts; None for a supported setting.
    accepts: tuple[str, ...] | None = None
    instead: str = ""  # what to use in place of an unsupported setting
    ignored: bool = False  # any value is accepted, and has no effect
    alias: str = ""  # the real flag, if this is only another name


def variables(prefix: str, environment: Mapping[str, str]) -> RawValues:
    """Map environment variables to flags, such as KVSTORE_DATA_DIR to data-dir.

    As in etcd, an empty variable counts as unset.
    """
    return {
        name.removeprefix(prefix).lower().replace("_", "-"): RawValue(text, name)
        for name, text in sorted(environment.items())
        if name.startswith(prefix) and text
    }


def check_known(settings: Mapping[str, Setting], flag: str, origin: str) -> None:
    """Raise SettingsError, with a suggestion, if `flag` is not a known setting."""
    if flag not in settings:
        import difflib

        similar = difflib.get_close_matches(flag, settings, n=1)
        hint = f"did you mean {similar[0]}?" if similar else "--help lists all settings"
        raise SettingsError(f"{origin}: there is no such setting; {hint}")


def lower_bool(text: str) -> str:
    """Normalize Go's boolean spellings to "true" or "false". Other text is returned in lower case."""
    lowered = text.lower()
    if lowered in ("true", "1", "t"):
        return "true"
    if lowered in ("false", "0", "f"):
        return "false"
    return lowered


def truth(text: str, origin: str) -> bool:
    """Parse a boolean. Raises SettingsError."""
    value = lower_bool(text)
    if value not in ("true", "false"):
        raise SettingsError(f"{origin}: {value!r} is neither true nor false")
    return value == "true"


def seconds(text: str, origin: str) -> float:
    """Parse a duration such as 500ms, 1h30m or 30d; a bare number is seconds. Raises SettingsError."""
    if re.fullmatch(r"\d+(\.\d+)?", text):  # such as 5 or 0.5
        if float(text) >= SECONDS_MAX:
            raise SettingsError(f"{origin}: {text} has no clear unit: write it as for example 5s, 10m or 1h30m")
        return float(text)
    try:
        return parse_duration(text)
    except ValueError as error:
        raise SettingsError(f"{origin}: {error}") from None


class Values:
    """Parses raw values, or their defaults, as numbers, paths and other types."""

    def __init__(self, settings: Mapping[str, Setting], raw_values: RawValues) -> None:
        self._settings = settings
        self._raw_values = raw_values

    def given(self, flag: str) -> bool:
        """Whether any source has set the flag."""
        return flag in self._raw_values

    def text(self, flag: str) -> str:
        """Return the flag's text, or its default. Raises SettingsError if it is not one of the flag's choices."""
        setting = self._settings[flag]
        text = self._raw_values[flag].text if flag in self._raw_values else setting.default
        if setting.kind.startswith("choice:"):
            choices = setting.kind.removeprefix("choice:").split("|")
            if text not in (*choices, setting.default):
                raise SettingsError(f"{self._origin(flag)}={text}: must be one of {', '.join(choices)}")
        return text

    def error(self, flag: str, text: str) -> SettingsError:
        return SettingsError(f"{self._origin(flag)}: {text}")

    def _origin(self, flag: str) -> str:
        return self._raw_values[flag].origin if flag in self._raw_values else f"--{flag}"

    def integer(self, flag: str, low: int, high: int = _INT_MAX) -> int:
        text = self.text(flag)
        try:
            value = int(text)
        except ValueError:
            raise self.error(flag, f"{text!r} is not a whole number") from None
        if value < low and high >= _INT_MAX:
            raise self.error(flag, f"must be at least {low}, not {value}")
        if not low <= value <= high:
            raise self.error(flag, f"must be between {low} and {high}, not {value}")
        return value

    def path(self, flag: str) -> Path | None:
        text = self.text(flag)
        return Path(text) if text else None

    def boolean(self, flag: str) -> bool:
        return truth(self.text(flag), self._origin(flag))

    def listed(self, flag: str) -> tuple[str, ...]:
        """Return the non-empty items of a comma-separated value."""
        return tuple(part.strip() for part in self.text(flag).split(",") if part.strip())

    def seconds(self, flag: str) -> float:
        return seconds(self.text(flag), self._origin(flag))

    def urls(self, flag: str) -> tuple[str, ...]:
        """Return the flag's URLs, validated and sorted. Only a flag without a default may be empty."""
        text = self.text(flag)
        urls = tuple(part.strip() for part in text.split(",")) if text else ()
        if not urls and self._settings[flag].default:
            raise self.error(flag, "a URL is required")
        for url in urls:
            if flag.endswith("peer-urls"):
                problem = peer_url_problem(url)
            else:
                problem = "" if unix_path(url) else url_problem(url)
            if problem:
                raise self.error(flag, f"{url!r}: {problem}")
        return tuple(sorted(urls))
