"""The settings of the audit stream, and its policy: ordered rules, of which the first that matches decides."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.settings.values import SettingsError, Values

KINDS: Final = ("login", "denied", "write", "read", "status")


@dataclass(frozen=True, slots=True)
class AuditRule:
    kinds: tuple[str, ...] = KINDS
    users: tuple[str, ...] = ()  # empty: every user
    prefixes: tuple[bytes, ...] = ()  # empty: every request, even one that names no key
    log: bool = True

    def matches(self, kind: str, user: str, low: bytes, high: bytes | None) -> bool:
        """Whether the rule applies to the keys [low, high). A request without keys has the empty range at b""."""
        if kind not in self.kinds or (self.users and user not in self.users):
            return False
        if not self.prefixes:
            return True
        # A wide range must not escape the log. So an overlap is enough to log it, but not to leave it out.
        if self.log:
            return any(low.startswith(one) or (low < one and (high is None or one < high)) for one in self.prefixes)
        return high is not None and any(low.startswith(one) and high <= _end_of(one) for one in self.prefixes)


def _end_of(prefix: bytes) -> bytes:
    return prefix[:-1] + bytes([prefix[-1] + 1])  # a prefix is UTF-8, which has no byte 0xff


@dataclass(frozen=True, slots=True)
class AuditSettings:
    path: Path  # "-" means standard output
    rules: tuple[AuditRule, ...] = (AuditRule(("login", "denied", "write")),)
    refuses: bool = False  # whether requests are refused while the stream cannot be written

    def wants(self, kind: str, user: str = "", low: bytes = b"", high: bytes | None = b"") -> bool:
        return next((rule.log for rule in self.rules if rule.matches(kind, user, low, high)), False)


def audit_settings(values: Values) -> AuditSettings | None:
    """Return None if the stream is off. Raises SettingsError."""
    path = values.path("audit-log")
    policy = values.path("audit-policy-file")
    refuses = values.text("audit-log-on-failure") == "refuse"
    if path is None:
        if policy is not None or refuses:
            raise values.error("audit-log-on-failure" if refuses else "audit-policy-file", "requires --audit-log")
        return None
    if policy is None:
        return AuditSettings(path, refuses=refuses)
    from kvstore.settings.file import read_lines  # imported lazily, because YAML is slow to load

    document = read_lines(policy, "--audit-policy-file")
    rules = document.get("rules")
    if set(document) != {"rules"} or not isinstance(rules, list):
        raise SettingsError(f"--audit-policy-file: {policy} must contain a list named `rules`, and nothing else")
    where = f"--audit-policy-file: {policy}: rule"
    return AuditSettings(path, tuple(_rule(one, f"{where} {at}") for at, one in enumerate(rules, 1)), refuses)


def _rule(rule: object, where: str) -> AuditRule:
    if not isinstance(rule, dict) or not set(rule) <= {"kinds", "users", "prefixes", "log"}:
        raise SettingsError(f"{where} must be a mapping with only the keys kinds, users, prefixes and log")
    for name, value in rule.items():
        if name == "log":
            if not isinstance(value, bool):
                raise SettingsError(f"{where}: log must be true or false")
        elif not (isinstance(value, list) and value and all(isinstance(one, str) and one for one in value)):
            raise SettingsError(f"{where}: {name} must be a list of one or more strings that are not empty")
    if unknown := set(rule.get("kinds", ())) - set(KINDS):
        raise SettingsError(f"{where}: {min(unknown)!r} is not a kind; the kinds are {', '.join(KINDS)}")
    prefixes = tuple(one.encode(errors="replace") for one in rule.get("prefixes", ()))
    return AuditRule(tuple(rule.get("kinds", KINDS)), tuple(rule.get("users", ())), prefixes, rule.get("log", True))
