"""Parses the flags that have rules beyond a type and a range. Each function raises SettingsError for a wrong value."""

import re
from typing import Final

from kvstore.auth.settings import AuthSettings, parse_auth_token
from kvstore.common.durations import UNIT_SECONDS
from kvstore.common.locations import parse_location
from kvstore.common.urls import is_local
from kvstore.settings.oidc import oidc_options, second_oidc_options
from kvstore.settings.values import SettingsError, Values

MEMBER_NAME_MAX: Final = 256
SNAPSHOT_RATE_MIN: Final = 64 * 1024  # bytes per second; at a lower rate a snapshot would never finish
# The default interval of watch progress notifications; as in etcd, 0 means this default.
PROGRESS_SECONDS: Final = 600.0
_INTERVAL_SECONDS_MIN: Final = 0.1  # for hash checks and progress notifications; a shorter interval is raised to this
_BARE_NUMBER: Final = re.compile(r"[\d.]+")  # such as 7 or 1.5


def member_name(values: Values) -> str:
    name = values.text("name")
    has_separator = "=" in name or "," in name
    if has_separator or not 1 <= len(name) <= MEMBER_NAME_MAX:
        raise values.error(
            "name",
            f"{name!r} is not a valid member name: it must have 1 to {MEMBER_NAME_MAX} characters and no '=' or ','",
        )
    return name


def vote_after(values: Values, *, joins: bool) -> float:
    """Parse --vote-after. Its default applies only to a member that `joins` by --join or --discovery-srv."""
    if joins or values.given("vote-after"):
        return values.seconds("vote-after")
    return 0.0  # as in etcd, a learner that was added by hand stays a learner


def learner_forwards(values: Values, *, joins: bool) -> bool:
    """Parse --learner-forwards. Its default applies only to a member that `joins` by --join or --discovery-srv."""
    if joins or values.given("learner-forwards"):
        return values.boolean("learner-forwards")
    return False  # as in etcd, a learner that was added by hand forwards nothing


def auth_settings(values: Values) -> AuthSettings:
    try:
        jwt = parse_auth_token(values.text("auth-token"))
    except ValueError as error:
        raise values.error("auth-token", str(error)) from None
    return AuthSettings(
        jwt=jwt,
        oidc=oidc_options(values),
        second_oidc=second_oidc_options(values),
        token_ttl=values.integer("auth-token-ttl", low=1),
        bcrypt_cost=values.integer("bcrypt-cost", low=4, high=31),
        by_certificate=values.boolean("client-cert-auth") or bool(values.text("cluster-key")),
        is_required=bool(values.text("cluster-key")) and not values.boolean("moving-to-cluster-key"),
        refuses_strangers=_refuses_strangers(values),
    )


def _refuses_strangers(values: Values) -> bool:
    if values.boolean("insecure") or values.text("trusted-ca-file"):  # with a CA, the handshake needs a certificate
        return False
    return not all(map(is_local, (*values.urls("listen-client-urls"), *values.urls("listen-client-http-urls"))))


def backup_url(values: Values) -> str:
    url = values.text("backup-url").rstrip("/")
    if url and "://" not in url:
        raise values.error("backup-url", "must be a URL such as s3://BUCKET/FOLDER")
    try:
        parse_location(url)  # only to validate it
    except ValueError as error:
        raise SettingsError(f"--backup-url={url}: {error}") from None
    return url


def backup_on_bootstrap(values: Values) -> str:
    flag = "backup-on-bootstrap"
    has_destination = values.text("backup-url") or values.text("backup-dir")
    if values.text(flag) == "restore" and not has_destination:
        raise values.error(flag, "needs --backup-url or --backup-dir")
    return values.text(flag)


def backup_log_retention(values: Values) -> float:
    """Parse --backup-log-retention.

    A unit is required, because a bare 7 that was meant as days would be read as seconds.
    """
    flag = "backup-log-retention"
    text = values.text(flag)
    if text != "0" and _BARE_NUMBER.fullmatch(text):
        raise values.error(flag, f"{text} has no unit: write for example {text}h or {text}d")
    return values.seconds(flag)


def compaction_retention(values: Values) -> float:
    """Parse the auto-compaction retention. As in etcd, a bare number means hours in periodic mode."""
    flag = "auto-compaction-retention"
    if values.text("auto-compaction-mode") == "revision":
        return values.integer(flag, low=0)
    text = values.text(flag)
    if text.isdecimal():
        return values.integer(flag, low=0, high=100_000) * UNIT_SECONDS["h"]
    if _BARE_NUMBER.fullmatch(text):
        raise values.error(flag, f"{text} has no clear unit: write {text}h for hours, or for example 30m")
    return values.seconds(flag)


def snapshot_rate(values: Values) -> int:
    rate = values.integer("snapshot-bytes-per-second", low=0)
    if 0 < rate < SNAPSHOT_RATE_MIN:
        raise values.error("snapshot-bytes-per-second", f"{rate} must be 0 (no limit) or at least {SNAPSHOT_RATE_MIN}")
    return rate


def zero_or_at_least(values: Values, flag: str, minimum: int) -> int:
    if values.integer(flag, low=0) == 0:
        return 0
    return values.integer(flag, minimum)


def hash_check_interval(values: Values) -> float:
    return max(values.seconds("experimental-compact-hash-check-time"), _INTERVAL_SECONDS_MIN)


def watch_progress_interval(values: Values) -> float:
    interval = values.seconds("watch-progress-notify-interval") or PROGRESS_SECONDS
    return max(interval, _INTERVAL_SECONDS_MIN)
