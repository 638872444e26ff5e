"""Reads the YAML file of --config-file, in etcd's format: the keys are flag names.

    name: m1                      --name=m1
    peer-transport-security:
      cert-file: peer.pem         --peer-cert-file=peer.pem
    discovery-config:
      client:
        dial-timeout: 2s          --discovery-dial-timeout=2s

etcd reads a duration without a unit as nanoseconds, while the command line reads it as seconds. Here its size decides:
5000000000 is nanoseconds, 5 is seconds, and 5000000 is rejected as ambiguous.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from kvstore.common.redaction import shown_path
from kvstore.settings.compatible import FILE_KEYS, FILE_SECTIONS
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import RawValue, RawValues, Setting, SettingsError, check_known
from kvstore.settings.yaml_loader import Loader

# The thresholds for a duration without a unit.
AMBIGUOUS_MIN: Final = 10**6  # could mean 1 ms or twelve days
NANOSECONDS_MIN: Final = 10**8  # means 0.1 seconds, because no setting needs three years

FILE_BYTES_MAX: Final = 1 << 20  # also with its aliases expanded
DEPTH_MAX: Final = 20
_NODE_BYTES: Final = 32  # what a value counts besides its text, since it takes time to parse
_TYPED_CHARACTERS_MAX: Final = 64  # a longer text is no number
# An unquoted password that begins with * or ! reads as an alias or a tag, which PyYAML's errors name.
_NAME_IN_ERROR: Final = re.compile(r"""(?:(?<=alias)|(?<=tag)|(?<=handle)) (['"]).*?\1""")

_TYPED_KINDS: Final = ("bool", "int", "duration")  # every other kind of setting is text
_TYPED_FLAGS: Final = (
    "auto-compaction-retention",  # a number or a duration, depending on the mode
    # Releases up to 0.5 kept the data of `name: 01` in 1.kvstore, where the member must still find it.
    "name",
    "data-dir",
)


class _Unquoted(str):
    """A value as it was written, which YAML would convert to another type, such as 012345, 1.10 or no."""


class _TooLarge(Exception):
    """The message continues a sentence that begins with the file's name."""


class _Loader(Loader):
    """Converts no value, since only its setting tells whether it is text. Raises _TooLarge."""

    def __init__(self, content: bytes) -> None:
        super().__init__(content)
        self._depth = 0
        self._bytes = 0  # of all values so far, each alias counting as the value that it repeats
        self._extents: dict[int, tuple[int, int]] = {}  # the bytes and the height of each complete node, by its id
        self._deepest = 0  # the greatest depth within the current node

    def compose_node(self, parent: Any, index: Any) -> Any:
        is_alias = self.check_event(yaml.AliasEvent)
        bytes_before, deepest_before = self._bytes, self._deepest
        self._depth += 1
        self._deepest = self._depth
        self._check()
        node = super().compose_node(parent, index)
        assert node is not None
        if is_alias:  # one within the value that it repeats nests without end
            size, height = self._extents.get(id(node), (0, DEPTH_MAX))
            self._bytes += size
            self._deepest += height
        else:
            self._bytes += _NODE_BYTES + len(node.value)
            self._extents[id(node)] = (self._bytes - bytes_before, self._deepest - self._depth)
        self._check()
        self._depth -= 1
        self._deepest = max(self._deepest, deepest_before)
        return node

    def _check(self) -> None:
        if self._deepest > DEPTH_MAX:
            raise _TooLarge(f"nests its values more than {DEPTH_MAX} deep")
        if self._bytes > FILE_BYTES_MAX:
            raise _TooLarge(f"has more than {FILE_BYTES_MAX >> 20} MiB of values, with those that aliases repeat")


for _type in ("bool", "int", "float", "timestamp", "value"):
    _Loader.add_constructor(f"tag:yaml.org,2002:{_type}", lambda _, node: _Unquoted(node.value))


class _Entry(NamedTuple):
    keys: tuple[str, ...]  # from the top level down, such as ("peer-transport-security", "cert-file")
    value: object

    @property
    def name(self) -> str:
        return ": ".join(self.keys)

    @property
    def flag(self) -> str:
        if self.name in FILE_KEYS:  # the keys whose flags have irregular names
            return FILE_KEYS[self.name]
        section_prefix = FILE_SECTIONS.get(self.keys[0], "")  # such as "peer-"
        return section_prefix + self.keys[-1]


def read_file(path: Path, notes: list[str]) -> RawValues:
    """Return the settings in the file. A key without a value yields "". Raises SettingsError."""
    values = {}
    for entry in _read_entries(path):
        flag = entry.flag
        origin = f"{entry.name} in {path}"
        check_known(SETTINGS, flag, origin)

        text = as_text(entry.value, SETTINGS[flag], origin)
        if SETTINGS[flag].kind in ("int", "duration"):
            text = _without_exponent(text)
        if SETTINGS[flag].kind == "duration":
            text = _with_unit(text, origin, notes)
        values[flag] = RawValue(text, origin)
    return values


def read_mapping(path: Path, option: str) -> dict[str, object]:
    """Return the top-level mapping of a YAML file. `option` names the file in errors. Raises SettingsError."""
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
        if len(content) > FILE_BYTES_MAX:
            raise _TooLarge(f"is larger than {FILE_BYTES_MAX >> 20} MiB")
        document = _Loader(content).get_single_data()
    except _TooLarge as error:
        raise SettingsError(f"{option}: {path} {error}") from None
    except OSError as error:
        raise SettingsError(f"{option}: {shown_path(path)} cannot be read: {error.strerror}") from None
    except (yaml.YAMLError, ValueError, OverflowError) as error:  # the last two are for impossible escapes
        reason = _NAME_IN_ERROR.sub("", " ".join(str(error).split()))
        raise SettingsError(f"{option}: {path} is not YAML: {reason}") from None
    if not isinstance(document, dict | None):
        raise SettingsError(f"{option}: {path} must contain `name: value` lines")
    return {str(key): value for key, value in (document or {}).items()}


def _read_entries(path: Path) -> Iterator[_Entry]:
    """Yield an entry for each setting, whether it is at the top level or in a section."""
    for key, value in read_mapping(path, "--config-file").items():
        if key not in FILE_SECTIONS:
            yield _Entry((key,), value)
        elif isinstance(value, dict):
            yield from _flatten((key,), value)
        elif value is not None:  # a section may be empty
            raise SettingsError(f"{key} in {path} must contain `name: value` lines")


def _flatten(keys: tuple[str, ...], value: object) -> Iterator[_Entry]:
    """Yield the innermost values of nested mappings. `keys` lead to `value`."""
    if isinstance(value, dict):
        for key, child in value.items():
            yield from _flatten((*keys, str(key)), child)
    else:
        yield _Entry(keys, value)


def typed(value: object) -> object:
    """Return what YAML makes of a value that must be a number or a boolean."""
    if isinstance(value, _Unquoted) and len(value) <= _TYPED_CHARACTERS_MAX:
        with suppress(yaml.YAMLError, ValueError):  # the caller's own check names the setting
            return yaml.safe_load(value)
    return value


def as_text(value: object, setting: Setting, origin: str) -> str:
    """Return a YAML value as it would be written on the command line. Raises SettingsError."""
    if setting.kind in _TYPED_KINDS or setting.flag in _TYPED_FLAGS:
        value = typed(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, list) and all(isinstance(item, str) for item in value):
        return ",".join(value)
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
    if number >= AMBIGUOUS_MIN:
        raise SettingsError(f"{origin}: {text} has no clear unit: write it as for example 500ms, 10m or 1h30m")
    if number > 0:
        notes.append(f"{origin}: {text} is read as seconds; write {text}s, since etcd reads nanoseconds there")
    return text
