"""Refuses an assignment such as `client.endpoints = ...`, after which calls would still go to the old cluster."""

from typing import TYPE_CHECKING, Final

SETTINGS: Final = {"endpoints", "timeout", "dial_timeout", "tls", "user", "password", "token_file", "retry_writes"}


class FixedSettings:
    """The base of classes that get their connection settings only from their constructor."""

    _settings_advice = "pass it to a new client"

    if not TYPE_CHECKING:  # a type checker would then accept any assignment

        def __setattr__(self, name: str, value: object) -> None:
            # A program's subclass may have its own use for such an attribute.
            if name in SETTINGS and type(self).__module__.startswith("kvstore."):
                raise AttributeError(f"`{name}` cannot be assigned; {self._settings_advice}")
            super().__setattr__(name, value)
