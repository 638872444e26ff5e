"""Merges the sources of a member's settings.

The order of precedence is:

    --flag  >  KVSTORE_<FLAG>  >  ETCD_<FLAG>  >  the YAML file of --config-file (file.py)  >  the default
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.common.client_urls import TOKEN_FILE_VARIABLE, URL_VARIABLE
from kvstore.settings.compatible import GATES
from kvstore.settings.flags import LOCAL_CLIENT, SETTINGS
from kvstore.settings.values import (
    RawValue,
    RawValues,
    Setting,
    SettingsError,
    Values,
    check_known,
    lower_bool,
    variables,
)

# These variables configure clients and workers, which often share their environment with a member.
_OTHER_VARIABLES: Final = (URL_VARIABLE, TOKEN_FILE_VARIABLE, "KVSTORE_ENDPOINTS")


@dataclass(frozen=True, slots=True)
class Sources:
    values: Values
    notes: list[str]  # messages about settings that have no effect
    empty_keys: set[str]  # keys of the file that have no value there or in any other source


def merge_sources(
    flags: Mapping[str, str], environment: Mapping[str, str], defaults: Mapping[str, str], *, file_alone: bool
) -> Sources:
    """Take each setting from the first source that has it. Raises SettingsError if one is unknown or unsupported."""
    for flag in flags:
        check_known(SETTINGS, flag, f"--{flag}")

    notes: list[str] = []
    settings = _resolve_aliases(_from_flags(flags))
    for prefix in ("KVSTORE_", "ETCD_"):
        _add_missing(settings, _resolve_aliases(_from_variables(prefix, environment, notes)))
    empty_keys: set[str] = set()
    if "config-file" in settings:
        empty_keys = _merge_file(settings, environment, notes, alone=file_alone)
    _add_missing(settings, _from_flags(defaults))
    _apply_feature_gates(settings)

    for flag, value in settings.items():
        _note_or_refuse_unsupported(SETTINGS[flag], value, notes)
    return Sources(Values(SETTINGS, settings), notes, empty_keys - settings.keys())


def _from_flags(flags: Mapping[str, str]) -> RawValues:
    return {flag: RawValue(text, f"--{flag}") for flag, text in flags.items()}


def _from_variables(prefix: str, environment: Mapping[str, str], notes: list[str]) -> RawValues:
    settings = {}
    for flag, value in variables(prefix, environment).items():
        if flag in SETTINGS:
            settings[flag] = value
        elif value.origin not in _OTHER_VARIABLES:
            notes.append(f"{value.origin} is not a setting and has no effect")
    return settings


def _add_missing(settings: RawValues, more: RawValues) -> None:
    """Add the settings from `more` that are not already in `settings`."""
    for flag, value in more.items():
        settings.setdefault(flag, value)


def _merge_file(settings: RawValues, environment: Mapping[str, str], notes: list[str], *, alone: bool) -> set[str]:
    """Add the settings from --config-file to `settings`. With `alone`, drop the settings from all other sources.

    Returns the keys that have no value in the file. Such a key leaves its setting at the default.
    """
    from kvstore.settings.file import read_file  # imported lazily, because YAML is slow to load

    path, file_origin = settings["config-file"]
    file_entries = read_file(Path(path), notes)
    file_settings = _resolve_aliases({flag: value for flag, value in file_entries.items() if value.text})
    if alone:
        others = [origin for _, origin in settings.values() if origin != file_origin]
        if others:
            notes.append(f"{', '.join(others)}: no effect, because {file_origin} overrides all other settings")
        settings.clear()

    for flag, value in file_settings.items():
        effective = settings.setdefault(flag, value)
        # Log a note if an environment variable overrides the file, since that is easy to overlook.
        if effective.text != value.text and effective.origin in environment:
            notes.append(f"{value.origin} has no effect, because {effective.origin} is set")

    if "listen-client-urls" in file_settings and "advertise-client-urls" not in settings:
        where = f"advertise-client-urls, which is not in {path}"
        settings["advertise-client-urls"] = RawValue(LOCAL_CLIENT, where)
        notes.append(f"{where}, is {LOCAL_CLIENT}, as in etcd; clients on other machines cannot use it")
    return {flag for flag, value in file_entries.items() if not value.text}


def _resolve_aliases(settings: RawValues) -> RawValues:
    """Replace aliases with their flags. If both are given, the flag takes precedence."""
    aliases = {SETTINGS[flag].alias: value for flag, value in settings.items() if SETTINGS[flag].alias}
    return aliases | {flag: value for flag, value in settings.items() if not SETTINGS[flag].alias}


def _apply_feature_gates(settings: RawValues) -> None:
    """Set the flags that correspond to the enabled or disabled feature gates."""
    if "feature-gates" not in settings:
        return

    text, origin = settings["feature-gates"]
    parts = [part.strip() for part in text.split(",") if part.strip()]
    for part in parts:
        gate, _, value = part.partition("=")
        if gate not in GATES or lower_bool(value) not in ("true", "false"):
            raise SettingsError(f"{origin}: {part!r} is not Gate=true or Gate=false; the gates are {', '.join(GATES)}")
        if flag := GATES[gate]:  # a gate without a flag has no effect
            settings.setdefault(flag, RawValue(value, f"{gate} in {origin}"))


def _note_or_refuse_unsupported(setting: Setting, value: RawValue, notes: list[str]) -> None:
    """Handle a setting of etcd for which kvstore supports only the values in `setting.accepts`.

    Any other value adds a note for the log if the setting may be ignored, and otherwise raises SettingsError.
    """
    if setting.accepts is None:  # the setting is fully supported
        return
    normalized = lower_bool(value.text) if setting.kind == "bool" else value.text
    if normalized in setting.accepts:
        return
    if setting.ignored:
        notes.append(f"{value.origin} has no effect in this version")
        return

    choices = " or ".join(repr(choice) for choice in setting.accepts if choice)
    hint = f"; omit it or set it to {choices}" if choices else "; omit it"
    if setting.instead:
        hint += f". {setting.instead}"
    raise SettingsError(f"{value.origin}={value.text}: not supported by this version{hint}")
