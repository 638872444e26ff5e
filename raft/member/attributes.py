"""Compares and restores a State attribute by attribute, so that a new version of its class may add or drop some.

Members of two versions compare only the attributes that both use. An attribute is *dropped* if only an earlier version
has declared it. It is never deleted from the state, because `apply` may still use it, and that version may return.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final, TypeAlias, final

from raft.errors import ConfigError
from raft.member.state import State, encode

Hashes: TypeAlias = dict[str, str]  # by attribute; the entry VERSION lists the attributes that the class declares
VERSION: Final = ""
UNUSED: Final = ""  # stands for the hash of a dropped attribute that no command has changed
ADDED: Final = "+"  # precedes the hash of an attribute that an upgrade has added, and a command has changed
UNSTABLE_DUMP: Final = "equal states have different dumps, as with a set or pickle, so sort them or override `digest`"


def hashed(data: bytes) -> str:
    return sha256(data).hexdigest()[:32]


def _saved_as(attributes: Iterable[str]) -> set[str]:
    """Return the names that these attributes may have in a dump, where a private one often lacks its underscore."""
    return {name for attribute in attributes for name in (attribute, attribute.lstrip("_"))}


@final
class Attributes:
    def __init__(self, state: State) -> None:
        """`state` must be new, so that its attributes are those of `__init__`."""
        self._state = state
        self._initial = set(vars(state))
        defaults = [(name, value) for kind in type(state).__mro__[:-1] for name, value in vars(kind).items()]
        names = {name for name, value in defaults if not (callable(value) or hasattr(value, "__get__"))}
        self._declared = self._initial | {name for name in names if not (name.isupper() or name.startswith("__"))}
        self._dropped: Hashes = {}  # with their hashes in the restored dump, or UNUSED if the state lacks them
        self._added: dict[str, str | None] = {}  # the attributes that an upgrade has added, with their first hashes

    def layout(self) -> dict[str, Any]:
        """Return what `restore` must know beside the dump."""
        names = {
            "declared": self._declared,
            "deleted": self._initial - {*vars(self._state)},
            "dropped": {*self._dropped},
        }
        return {kind: sorted(group) for kind, group in names.items()} | {"added": dict(sorted(self._added.items()))}

    def restore(self, dump: Any, layout: dict[str, Any] | None) -> None:
        """Restore the state. A dump of an earlier release of the library has no `layout`. Raises ConfigError."""
        values = vars(self._state)
        if layout is not None and type(self._state).restore is State.restore:
            self._prepare_default_restore(dump, layout)
        self._state.restore(dump)

        earlier = set(self._dropped)
        if layout:
            earlier.update(layout["declared"], layout.get("dropped", ()))
        restored = values.keys() & dump.keys() if isinstance(dump, dict) else set()
        self._dropped = {
            name: hashed(encode(dump[name])) if name in restored else UNUSED for name in earlier - self._declared
        }

    def _prepare_default_restore(self, dump: Any, layout: dict[str, Any]) -> None:
        """Delete the attributes that the dumped state did not have, and note those that this version has added."""
        added = self._declared - {*layout["declared"], *dump}
        dropped = dump.keys() & (set(layout["declared"]) - self._declared)
        if dropped and added:
            raise ConfigError(
                f"{type(self._state).__name__} drops the saved attributes {sorted(dropped)} and adds {sorted(added)}. "
                "To rename one, override `restore` to move its value; otherwise deploy the two changes separately"
            )

        values = vars(self._state)
        never_created = values.keys() - self._initial - dump.keys()
        deleted = values.keys() & layout["deleted"]
        for name in never_created | deleted:
            del values[name]

        for name, first_hash in layout.get("added", {}).items():
            if name in self._declared:
                self._added[name] = first_hash
        for name in added:
            self._added[name] = hashed(encode(values[name])) if name in values else None

    def dump(self) -> tuple[bytes, dict[str, bytes] | None]:
        """Return the encoded dump, and the encoding of each attribute if the dump consists of attributes."""
        dump = self._state.dump()
        if type(dump) is not dict or not dump.keys() <= _saved_as(vars(self._state)):
            return encode(dump), None
        parts = {name: encode({name: value})[2:-1] for name, value in dump.items()}
        return b"j{%b}" % b",".join(parts.values()), parts

    def hashes(self, parts: dict[str, bytes]) -> Hashes:
        hashes = {VERSION: " ".join(sorted(self._declared))} | dict.fromkeys(sorted(self._dropped), UNUSED)
        for name, part in parts.items():
            digest = hashed(b"j" + part[len(encode(name)) :])
            if self._dropped.get(name) == digest:
                hashes[name] = UNUSED
            elif name in self._added and self._added[name] != digest:
                hashes[name] = ADDED + digest
            else:
                hashes[name] = digest
        return hashes


def differences(own: Hashes, other: Hashes) -> str:
    """Return why two members' attributes contradict each other, or an empty string if they do not."""
    # A later version may lack an added attribute too, but it declares a new name for it or reports it as UNUSED.
    may_be_earlier = {*other[VERSION].split()} <= {*own[VERSION].split(), *own}  # `own` has the dropped names too
    used_early = [name for name in own if own[name].startswith(ADDED) and name not in other]
    if may_be_earlier and used_early:
        return f"commands change the new attributes {used_early}, which must wait until every member has them"

    is_same_version = own[VERSION] == other[VERSION]
    names = own.keys() | other.keys() if is_same_version else own.keys() & other.keys()
    differing = sorted(name for name in names - {VERSION} if _differs(name, own, other))
    if differing:
        return f"{UNSTABLE_DUMP}; or `apply` is not deterministic, or an upgrade has changed its effect on {differing}"
    return ""


def _differs(name: str, own: Hashes, other: Hashes) -> bool:
    digests = {hashes.get(name, "absent").removeprefix(ADDED) for hashes in (own, other)}
    return len(digests) > 1 and UNUSED not in digests
