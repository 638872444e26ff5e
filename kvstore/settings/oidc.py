"""Reads and checks the --oidc-* settings."""

import re

from kvstore.auth.settings import OidcOptions
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import Values


def oidc_options(values: Values) -> OidcOptions | None:
    """Return None if no issuer is set. Raises SettingsError."""
    if not values.text("oidc-issuer-url"):
        for flag, setting in SETTINGS.items():
            if flag.startswith("oidc-") and values.text(flag) != setting.default:
                raise values.error(flag, "also requires --oidc-issuer-url")
        return None
    for flag in ("oidc-issuer-url", "oidc-jwks-url"):
        if not re.fullmatch(r"(https://[^\s/@?#]+([/?][!-~]*)?)?", values.text(flag)):
            raise values.error(flag, "must have the form https://HOST/PATH")
    for flag in ("oidc-audience", "oidc-username-claim"):
        if not values.listed(flag):
            raise values.error(flag, "is required with --oidc-issuer-url")
    from kvstore.auth.table import ROOT  # imported lazily, because protobuf is slow to load

    if ROOT.startswith(values.text("oidc-username-prefix")):
        raise values.error("oidc-username-prefix", "would let a claim name root; use a prefix such as oidc:")
    if not re.fullmatch(r"[A-Za-z0-9_-]*", values.text("oidc-header")):
        raise values.error("oidc-header", "must be the name of an HTTP header")
    if "*" in values.listed("cors"):
        raise values.error("cors", "with single sign-on, * would let any web page act as its visitor; list the origins")
    return OidcOptions(
        issuer=values.text("oidc-issuer-url"),
        audiences=values.listed("oidc-audience"),
        claim=values.text("oidc-username-claim"),
        prefix=values.text("oidc-username-prefix"),
        skew=values.seconds("oidc-clock-skew"),
        keys_url=values.text("oidc-jwks-url"),
        ca_file=values.path("oidc-ca-file"),
        token_file=values.path("oidc-discovery-token-file"),
        header=values.text("oidc-header").lower(),
    )
