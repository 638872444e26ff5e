"""Reads and checks the --oidc-* settings."""

import re
from typing import Final

from kvstore.auth.settings import OidcOptions
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import Values

_HTTPS_URL: Final = re.compile(r"https://[^\s/@?#]+([/?][!-~]*)?")  # such as https://id.example.com/realms/main
_HEADER_NAME: Final = re.compile(r"[A-Za-z0-9_-]+")  # such as X-Forwarded-Access-Token


def oidc_options(values: Values, flag_prefix: str = "oidc") -> OidcOptions | None:
    """Read the settings of one issuer. Return None if it is not set. Raises SettingsError.

    `flag_prefix` is "oidc" or "oidc-second". Both issuers share --oidc-header and --oidc-clock-skew.
    """
    if not values.text(f"{flag_prefix}-issuer-url"):
        for flag, setting in SETTINGS.items():
            if flag.startswith(f"{flag_prefix}-") and values.text(flag) != setting.default:
                raise values.error(flag, f"also requires --{flag_prefix}-issuer-url")
        return None

    for flag in (f"{flag_prefix}-issuer-url", f"{flag_prefix}-jwks-url"):
        url = values.text(flag)
        if url and not _HTTPS_URL.fullmatch(url):
            raise values.error(flag, "must have the form https://HOST/PATH")
    for flag in (f"{flag_prefix}-audience", f"{flag_prefix}-username-claim"):
        if not values.listed(flag):
            raise values.error(flag, f"is required with --{flag_prefix}-issuer-url")

    from kvstore.auth.table import ROOT  # imported lazily, because protobuf is slow to load

    # A user's name is the prefix plus the claim. With a prefix such as "" or "ro", that could be "root".
    if ROOT.startswith(values.text(f"{flag_prefix}-username-prefix")):
        raise values.error(f"{flag_prefix}-username-prefix", "would let a claim name root; use a prefix such as oidc:")

    header = values.text("oidc-header")
    if header and not _HEADER_NAME.fullmatch(header):
        raise values.error("oidc-header", "must be the name of an HTTP header")
    if "*" in values.listed("cors"):
        raise values.error("cors", "with single sign-on, * would let any web page act as its visitor; list the origins")

    return OidcOptions(
        issuer=values.text(f"{flag_prefix}-issuer-url"),
        audiences=values.listed(f"{flag_prefix}-audience"),
        claim=values.text(f"{flag_prefix}-username-claim"),
        prefix=values.text(f"{flag_prefix}-username-prefix"),
        skew=values.seconds("oidc-clock-skew"),
        keys_url=values.text(f"{flag_prefix}-jwks-url"),
        ca_file=values.path(f"{flag_prefix}-ca-file"),
        token_file=values.path(f"{flag_prefix}-discovery-token-file"),
        header=header.lower(),
        requires_email_verified=values.boolean(f"{flag_prefix}-require-email-verified"),
        flag_prefix=flag_prefix,
    )


def second_oidc_options(values: Values) -> OidcOptions | None:
    """Like `oidc_options`, for --oidc-second-*. Also checks that the two issuers cannot produce the same user name."""
    first = oidc_options(values)
    second = oidc_options(values, "oidc-second")
    if first is None or second is None:
        return None

    if second.issuer == first.issuer:
        raise values.error("oidc-second-issuer-url", "must differ from --oidc-issuer-url")
    if first.prefix.startswith(second.prefix) or second.prefix.startswith(first.prefix):
        raise values.error(
            "oidc-second-username-prefix",
            f"overlaps with {first.prefix!r}, so both issuers could name one user; neither may begin with the other",
        )
    return second
