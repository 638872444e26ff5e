"""Removes secrets from command lines and from text, before they are shown or logged."""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

HIDDEN: Final = "REDACTED"

# Match secret flags by pattern rather than by list, because a program that embeds a member has its own flags.
# The flag of a secret's file may hold the secret itself by mistake.
_SECRET_FLAG: Final = re.compile(r"--?[\w-]*(token|password|passwd|secret|credentials?|key)(-file)?", re.IGNORECASE)
_SUFFIX: Final = re.compile(r"\.[a-z]{2,5}")
_URL_LOGIN: Final = re.compile(r"(?<=://)[^\s/\"']+(?=@)")
_URL_SECRET: Final = re.compile(
    r"([?&][\w-]{0,40}(?:token|password|secret|credential|key|signature|sig)=)[^\s&\"'\\]+", re.IGNORECASE
)


def redact_urls(text: str) -> str:
    """Hide the logins and the secret query parameters of all URLs in the text."""
    if "://" not in text:
        return text
    return _URL_SECRET.sub(rf"\1{HIDDEN}", _URL_LOGIN.sub(HIDDEN, text))


def shown_path(path: Path) -> str:
    """Return a path for a message, unless its setting may hold a key or a token in place of that secret's file.

    A text is known to be a path if its first file or folder exists, or if it has a suffix, as no key or token does.
    """
    top = Path(*path.parts[: 2 if path.anchor else 1])
    is_path = os.path.lexists(top) or _SUFFIX.fullmatch(path.suffix)
    return str(path) if is_path else "(a hidden name, which may be a secret instead of a path)"


def redact_arguments(arguments: Iterable[str]) -> list[str]:
    """Hide the values of secret flags, in the forms `--flag=value` and `--flag value`, and the secrets in URLs."""
    shown = []
    is_secret_value = False
    for argument in arguments:
        flag, equals, _ = argument.partition("=")
        if is_secret_value:
            shown.append(HIDDEN)
            is_secret_value = False
        elif _SECRET_FLAG.fullmatch(flag):
            shown.append(f"{flag}={HIDDEN}" if equals else flag)
            is_secret_value = not equals
        else:
            shown.append(redact_urls(argument))
    return shown
