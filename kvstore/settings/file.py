"""Reads the YAML file of --config-file, in etcd's format: the keys are flag names.

In etcd's file, a duration without a unit is in nanoseconds. Here, only a number from NANOSECONDS_MIN up is read that
way. A number below UNCLEAR_MIN is read as seconds, with a note in the log. A number in between is rejected, because its
unit is ambiguous.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import yaml

from kvstore.settings.compatible import FILE_KEYS, FILE_SECTIONS
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import SECONDS_MAX, RawValue, RawValues, SettingsError, check_known

# A number without a unit is read as nanoseconds if it is at least this large. That is 0.1 seconds, and no setting needs
# a shorter duration.
NANOSECONDS_MIN: Final = SECONDS_MAX
UNCLEAR_MIN: Final = 10**6  # unitless numbers this large are ambiguous: 10**6 could mean 1 ms or twelve days


def read_file(path: Path, notes: list[str]) -> RawValues:
    """Return the settings in the file. A key without a value yields "". Raises SettingsError."""
    values = {}
    for flag, value, origin in _flatten(read_lines(path, "--config-file"), path):
        check_known(SETTINGS, flag, origin)
        text = as_text(value, origin)
        if SETTINGS[flag].kind in ("int", "duration"):
            text = _without_exponent(text)
        if SETTINGS[flag].kind == "duration":
            text = _with_unit(text, origin, notes)
        values[flag] = RawValue(text, origin)
    return values


def read_lines(path: Path, option: str) -> dict[str, object]:
    """Return the top-level mapping of a YAML file. `option` names the file in errors. Raises SettingsError."""
    try:
        # With a file object as input, PyYAML's errors do not quote the line, which may hold a secret.
        with path.open("rb") as file:
            document = yaml.safe_load(file)
    except OSError as error:
        raise SettingsError(f"{option}: {path} cannot be read: {error.strerror}") from None
    except (yaml.YAMLError, ValueError) as error:  # PyYAML raises ValueError for an impossible date
        raise SettingsError(f"{option}: {path} is not YAML: {' '.join(str(error).split())}") from None
    if not isinstance(document, dict | None):
        raise SettingsError(f"{option}: {path} must contain `name: value` lines")
    return {str(key): value for key, value in (document or {}).items()}


def _flatten(content: object, path: Path, prefix: str = "", section: str = "") -> Iterator[tuple[str, object, str]]:
    """Yield (flag, value, origin) for each key.

    For example, cert-file in peer-transport-security is --peer-cert-file. Within that section, `prefix` is "peer-" and
    `section` is "peer-transport-security: ". At the top level, both are empty.
    """
    if not isinstance(content, dict | None):
        raise SettingsError(f"{section.removesuffix(': ')} in {path} must contain `name: value` lines")
    for key, value in (content or {}).items():
        name = f"{section}{key}"
        if not section and key in FILE_SECTIONS:
            yield from _flatten(value, path, FILE_SECTIONS[key], f"{name}: ")
        elif section and isinstance(value, dict):
            yield from _flatten(value, path, prefix, f"{name}: ")
        else:
            flag = FILE_KEYS.get(name, f"{prefix}{key}")  # FILE_KEYS has the irregular names
            yield flag, value, f"{name} in {path}"


def as_text(value: object, origin: str) -> str:
    """Return a YAML value as it would be written on the command line. Raises SettingsError."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list) and all(isinstance(item, (str, int)) for item in value):
        return ",".join(str(item) for item in value)
    if value is None:
        return ""
    if isinstance(value, (str, int, float)):
        return str(value)
    raise SettingsError(f"{origin}: the value must be a string, a number, a list, true or false")


def _without_exponent(text: str) -> str:
    """Convert scientific notation to an integer, because some templates write 5000000000 as 5e+09."""
    try:
        number = float(text)
    except ValueError:
        return text
    if text.isdecimal() or not number.is_integer():
        return text
    return f"{number:.0f}"


def _with_unit(text: str, origin: str, notes: list[str]) -> str:
    """Decide the unit of a duration that is only a number.

    Nanoseconds get the suffix "ns". Seconds are returned unchanged, because they are the default unit.
    """
    try:
        number = float(text)
    except ValueError:
        return text
    if number >= NANOSECONDS_MIN:
        return f"{text}ns"
    if number >= UNCLEAR_MIN:
        raise SettingsError(f"{origin}: {text} has no clear unit: write it as for example 500ms, 10m or 1h30m")
    if number > 0:
        notes.append(f"{origin}: {text} is read as seconds; write {text}s, since etcd reads nanoseconds there")
    return text
