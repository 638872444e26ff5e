"""Merges the sources of a member's settings.

The order of precedence is:

    --flag  >  KVSTORE_<FLAG>  >  ETCD_<FLAG>  >  the YAML file of --config-file (file.py)  >  the default
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.common.client_urls import TOKEN_FILE_VARIABLE, URL_VARIABLE
from kvstore.settings.cluster_key import SETTINGS_WITH_KEY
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
_CLIENT_VARIABLES: Final = (URL_VARIABLE, TOKEN_FILE_VARIABLE, "KVSTORE_ENDPOINTS", "KVSTORE_KEY_PREFIX")


@dataclass(frozen=True, slots=True)
class MergedSettings:
    values: Values
    notes: list[str]  # messages about settings that have no effect
    empty_keys: set[str]  # keys of the file that have no value there or in any other source


def merge_sources(
    flags: Mapping[str, str], environment: Mapping[str, str], defaults: Mapping[str, str], *, file_alone: bool
) -> MergedSettings:
    """Take each setting from the first source that has it. Raises SettingsError if one is unknown or unsupported.

    With `file_alone`, a --config-file replaces the flags and the variables, as in etcd.
    """
    for flag in flags:
        check_known(SETTINGS, flag, f"--{flag}")

    merger = _Merger(environment)
    merger.add(_resolve_aliases(_from_flags(flags)))
    merger.add_variables("KVSTORE_")
    merger.add_variables("ETCD_")
    if config_file := merger.settings.get("config-file"):
        merger.add_file(config_file, replaces_others=file_alone)
    merger.add(_from_flags(defaults))
    merger.apply_feature_gates()

    for flag, value in merger.settings.items():
        merger.check_supported(SETTINGS[flag], value)
    empty_keys = merger.empty_file_keys - merger.settings.keys()
    values = Values(SETTINGS, merger.settings)
    if values.text("cluster-key"):
        values = Values(SETTINGS_WITH_KEY, merger.settings)
    return MergedSettings(values, merger.notes, empty_keys)


class _Merger:
    """Collects settings from the highest precedence to the lowest, so the first value of each setting wins."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        self.settings: RawValues = {}
        self.notes: list[str] = []
        self.empty_file_keys: set[str] = set()

    def add(self, settings: RawValues) -> None:
        for flag, value in settings.items():
            self.settings.setdefault(flag, value)

    def add_variables(self, prefix: str) -> None:
        known = {}
        for flag, value in variables(prefix, self._environment).items():
            if flag in SETTINGS:
                known[flag] = value
            elif value.origin not in _CLIENT_VARIABLES:
                self.notes.append(f"{value.origin} is not a setting and has no effect")
        self.add(_resolve_aliases(known))

    def add_file(self, config_file: RawValue, *, replaces_others: bool) -> None:
        """Add the settings of --config-file. A key without a value leaves its setting at the default."""
        from kvstore.settings.file import read_file  # imported lazily, because YAML is slow to load

        path = config_file.text
        entries = read_file(Path(path), self.notes)
        self.empty_file_keys = {flag for flag, value in entries.items() if not value.text}
        file_settings = _resolve_aliases({flag: value for flag, value in entries.items() if value.text})

        if replaces_others:
            self._drop_other_sources(config_file.origin)
        self.add(file_settings)
        self._note_overriding_variables(file_settings)
        if "listen-client-urls" in file_settings and "advertise-client-urls" not in self.settings:
            self._advertise_localhost(path)

    def _drop_other_sources(self, file_origin: str) -> None:
        others = [value.origin for value in self.settings.values() if value.origin != file_origin]
        if others:
            self.notes.append(f"{', '.join(others)}: no effect, because {file_origin} overrides all other settings")
        self.settings.clear()

    def _note_overriding_variables(self, file_settings: RawValues) -> None:
        """Add a note for each environment variable that overrides the file, since that is easy to overlook."""
        for flag, value in file_settings.items():
            effective = self.settings[flag]
            is_variable = effective.origin in self._environment
            if is_variable and effective.text != value.text:
                self.notes.append(f"{value.origin} has no effect, because {effective.origin} is set")

    def _advertise_localhost(self, path: str) -> None:
        origin = f"advertise-client-urls, which is not in {path}"
        self.settings["advertise-client-urls"] = RawValue(LOCAL_CLIENT, origin)
        self.notes.append(
            f"advertise-client-urls, which is not in {path}, is {LOCAL_CLIENT}, as in etcd; "
            "clients on other machines cannot use it"
        )

    def apply_feature_gates(self) -> None:
        """Set the flags that correspond to the enabled or disabled feature gates."""
        if "feature-gates" not in self.settings:
            return

        text, origin = self.settings["feature-gates"]
        parts = [part.strip() for part in text.split(",") if part.strip()]
        for part in parts:
            gate, _, value = part.partition("=")
            if gate not in GATES or lower_bool(value) not in ("true", "false"):
                raise SettingsError(
                    f"{origin}: {part!r} is not Gate=true or Gate=false; the gates are {', '.join(GATES)}"
                )
            if flag := GATES[gate]:  # a gate without a flag has no effect
                self.settings.setdefault(flag, RawValue(value, f"{gate} in {origin}"))

    def check_supported(self, setting: Setting, value: RawValue) -> None:
        """Handle a setting of etcd for which kvstore supports only the values in `setting.accepts`.

        Any other value adds a note for the log if the setting may be ignored, and otherwise raises SettingsError.
        """
        if setting.accepts is None:  # the setting is fully supported
            return
        normalized = lower_bool(value.text) if setting.kind == "bool" else value.text.lower()
        if normalized in setting.accepts:
            return
        if setting.ignored:
            self.notes.append(f"{value.origin} has no effect in this version")
            return

        choices = " or ".join(repr(choice) for choice in setting.accepts if choice)
        hint = f"; omit it or set it to {choices}" if choices else "; omit it"
        if setting.instead:
            hint += f". {setting.instead}"
        shown = f"={value.text}" if choices else ""  # any other value may be a secret, such as a discovery token
        raise SettingsError(f"{value.origin}{shown}: not supported by this version{hint}")


def _from_flags(flags: Mapping[str, str]) -> RawValues:
    return {flag: RawValue(text, f"--{flag}") for flag, text in flags.items()}


def _resolve_aliases(settings: RawValues) -> RawValues:
    """Replace each alias with its canonical flag."""
    set_by_alias = {}
    set_directly = {}
    for flag, value in settings.items():
        canonical_flag = SETTINGS[flag].alias  # empty unless `flag` is an alias
        if canonical_flag:
            set_by_alias[canonical_flag] = value
        else:
            set_directly[flag] = value
    return set_by_alias | set_directly  # if both are set, the canonical flag wins
