"""The settings of the audit stream.

The audit policy is a list of rules. The first rule that matches a request decides whether the request is logged. This
policy logs all writes except those under cache/:

    rules:
      - {prefixes: [cache/], log: false}
      - {kinds: [write]}
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from kvstore.settings.values import SettingsError, Values

KINDS: Final = ("login", "denied", "write", "read", "status")
_RULE_KEYS: Final = frozenset({"kinds", "users", "prefixes", "log"})


@dataclass(frozen=True, slots=True)
class AuditRule:
    kinds: tuple[str, ...] = KINDS
    users: tuple[str, ...] = ()  # if empty, the rule applies to every user
    prefixes: tuple[bytes, ...] = ()  # if empty, the rule applies to every request, even one that names no key
    log: bool = True

    def matches(self, kind: str, user: str, low: bytes, high: bytes | None) -> bool:
        """Whether the rule applies to the keys [low, high). A request without keys has the empty range at b""."""
        if kind not in self.kinds:
            return False
        if self.users and user not in self.users:
            return False
        if not self.prefixes:
            return True

        # A client must not be able to avoid the audit log by requesting a wider range. So a rule that logs applies if
        # any key of the range has the prefix, but a rule that suppresses logging applies only if all keys have it.
        if self.log:
            return any(_overlaps(prefix, low, high) for prefix in self.prefixes)
        return any(_covers(prefix, low, high) for prefix in self.prefixes)


def _overlaps(prefix: bytes, low: bytes, high: bytes | None) -> bool:
    """Whether some key of [low, high) has the prefix. A `high` of None means no upper end."""
    if low >= prefix:
        return low.startswith(prefix)
    return high is None or prefix < high


def _covers(prefix: bytes, low: bytes, high: bytes | None) -> bool:
    """Whether every key of [low, high) has the prefix."""
    if high is None or not low.startswith(prefix):
        return False
    # Incrementing the last byte cannot overflow, because a prefix is UTF-8, which never contains the byte 0xff.
    prefix_end = prefix[:-1] + bytes([prefix[-1] + 1])
    return high <= prefix_end


@dataclass(frozen=True, slots=True)
class AuditSettings:
    path: Path  # "-" means standard output
    rules: tuple[AuditRule, ...] = (AuditRule(kinds=("login", "denied", "write")),)
    refuses: bool = False  # whether requests are refused while the stream cannot be written

    def wants(self, kind: str, user: str = "", low: bytes = b"", high: bytes | None = b"") -> bool:
        """Whether to log a request for the keys [low, high). The default range is that of a request without keys."""
        for rule in self.rules:
            if rule.matches(kind, user, low, high):
                return rule.log
        return False


def audit_settings(values: Values) -> AuditSettings | None:
    """Return None if the stream is off. Raises SettingsError."""
    path = values.path("audit-log")
    policy = values.path("audit-policy-file")
    refuses = values.text("audit-log-on-failure") == "refuse"
    if path is None:
        if refuses:
            raise values.error("audit-log-on-failure", "requires --audit-log")
        if policy is not None:
            raise values.error("audit-policy-file", "requires --audit-log")
        return None
    if policy is None:
        return AuditSettings(path, refuses=refuses)
    return AuditSettings(path, _read_rules(policy), refuses)


def _read_rules(policy: Path) -> tuple[AuditRule, ...]:
    from kvstore.settings.file import read_mapping  # imported lazily, because YAML is slow to load

    document = read_mapping(policy, "--audit-policy-file")
    rules = document.get("rules")
    if set(document) != {"rules"} or not isinstance(rules, list):
        raise SettingsError(f"--audit-policy-file: {policy} must contain a list named `rules`, and nothing else")
    where = f"--audit-policy-file: {policy}: rule"
    return tuple(_parse_rule(rule, f"{where} {number}") for number, rule in enumerate(rules, 1))


def _parse_rule(rule: object, where: str) -> AuditRule:
    from kvstore.settings.file import typed

    if not isinstance(rule, dict) or not _RULE_KEYS.issuperset(rule):
        raise SettingsError(f"{where} must be a mapping with only the keys kinds, users, prefixes and log")
    rule["log"] = typed(rule.get("log", True))
    for name, value in rule.items():
        _check_type(name, value, where)
    if unknown := set(rule.get("kinds", ())) - set(KINDS):
        raise SettingsError(f"{where}: {min(unknown)!r} is not a kind; the kinds are {', '.join(KINDS)}")

    return AuditRule(
        kinds=tuple(rule.get("kinds", KINDS)),
        users=tuple(rule.get("users", ())),
        prefixes=tuple(prefix.encode(errors="replace") for prefix in rule.get("prefixes", ())),
        log=rule["log"],
    )


def _check_type(name: str, value: object, where: str) -> None:
    if name == "log":
        if not isinstance(value, bool):
            raise SettingsError(f"{where}: log must be true or false")
    elif not _is_list_of_names(value):
        raise SettingsError(f"{where}: {name} must be a list of one or more strings that are not empty")


def _is_list_of_names(value: object) -> bool:
    if not isinstance(value, list) or not value:
        return False
    return all(isinstance(item, str) and item for item in value)
