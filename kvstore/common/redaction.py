"""Removes secrets from command lines and from text, before a member shows or logs them."""

import re
from collections.abc import Iterable
from typing import Final

HIDDEN: Final = "REDACTED"

# Match secret flags by pattern rather than by list, because a program that embeds a member has its own flags.
_SECRET_FLAG: Final = re.compile(r"--?[\w-]*(token|password|passwd|secret|credentials?|key)", re.IGNORECASE)
_URL_LOGIN: Final = re.compile(r"(?<=://)[^\s/\"']+(?=@)")
_URL_SECRET: Final = re.compile(
    r"([?&][\w-]{0,40}(?:token|password|secret|credential|key|signature|sig)=)[^\s&\"'\\]+", re.IGNORECASE
)


def redact_urls(text: str) -> str:
    """Hide the logins and the secret query parameters of all URLs in the text."""
    if "://" not in text:
        return text
    return _URL_SECRET.sub(rf"\1{HIDDEN}", _URL_LOGIN.sub(HIDDEN, text))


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
