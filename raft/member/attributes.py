"""Compares and restores a State attribute by attribute, so that a new version of its class may add or drop some.

Members of two versions compare only the attributes that both use. An attribute is *dropped* if only an earlier version
has declared it. It is never deleted from the state, because `apply` may still use it, and that version may return.
"""

import logging
from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final, TypeAlias, final

from raft.errors import ConfigError
from raft.member.state import State, encode

logger = logging.getLogger("raft.member")

Hashes: TypeAlias = dict[str, str]  # by attribute; the entry VERSION lists the attributes that the class declares
VERSION: Final = ""
UNUSED: Final = ""  # stands for the hash of a dropped attribute that no command has changed
ADDED: Final = "+"  # precedes the hash of an attribute that an upgrade has added, and a command has changed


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
        return {kind: sorted(found) for kind, found in names.items()} | {"added": dict(sorted(self._added.items()))}

    def restore(self, dump: Any, layout: dict[str, Any] | None) -> None:
        """Restore the state. A dump of an earlier release of the library has no `layout`. Raises ConfigError."""
        state, values = self._state, vars(self._state)
        if layout is not None and type(state).restore is State.restore:
            added = self._declared - {*layout["declared"], *dump}
            dropped = dump.keys() & set(layout["declared"]) - self._declared
            if dropped and added:
                raise ConfigError(
                    f"{type(state).__name__} drops the saved attributes {sorted(dropped)} and adds {sorted(added)}. "
                    "To rename one, override `restore` to move its value; otherwise deploy the two changes separately"
                )
            for name in (values.keys() - self._initial - dump.keys()) | (values.keys() & layout["deleted"]):
                del values[name]
            self._added |= {name: first for name, first in layout.get("added", {}).items() if name in self._declared}
            self._added |= {name: hashed(encode(values[name])) if name in values else None for name in added}
        old, new = self._renames(dump, layout)
        before = {name: repr(values.get(name)) for name in new if old}
        state.restore(dump)
        unset = sorted(name for name in before if before[name] == repr(values.get(name)))
        if unset and type(state).dump is not State.dump and isinstance(again := state.dump(), dict):
            old -= again.keys() - values.keys()  # a dump may name its values freely
        if old and unset:  # correct code can look the same, so this is not refused
            logger.warning("if %s were renamed to %s, `restore` must move their values", sorted(old), unset)
        earlier = {*self._dropped, *layout["declared"], *layout.get("dropped", ())} if layout else {*self._dropped}
        names = values.keys() & dump.keys() & earlier - self._declared if isinstance(dump, dict) else ()
        self._dropped = {
            name: hashed(encode(dump[name])) if name in names else UNUSED for name in earlier - self._declared
        }

    def _renames(self, dump: Any, layout: dict[str, Any] | None) -> tuple[set[str], set[str]]:
        """Return the names in the dump that the class no longer declares, and the attributes that may replace them."""
        if not isinstance(dump, dict):
            return set(), set()
        old = {name for name in dump.keys() - _saved_as(self._declared) if dump[name]}
        new = {name for name in self._declared - {"_abc_impl"} if dump.keys().isdisjoint(_saved_as([name]))}
        return (old & _saved_as(layout["declared"]), new - {*layout["declared"]}) if layout else (old, new)

    def dump(self) -> tuple[bytes, dict[str, bytes] | None]:
        """Return the encoded dump, and the encoding of each attribute if the dump consists of attributes."""
        dump = self._state.dump()
        if type(dump) is not dict or not dump.keys() <= _saved_as(vars(self._state)):
            return encode(dump), None
        parts = {name: encode({name: value})[2:-1] for name, value in dump.items()}
        return b"j{%b}" % b",".join(parts.values()), parts

    def hashes(self, parts: dict[str, bytes]) -> Hashes:
        found = {VERSION: " ".join(sorted(self._declared))} | dict.fromkeys(sorted(self._dropped), UNUSED)
        for name, part in parts.items():
            one = hashed(b"j" + part[len(encode(name)) :])
            is_new = self._added.get(name, one) != one
            found[name] = UNUSED if self._dropped.get(name) == one else ADDED * is_new + one
        return found


def differences(own: Hashes, other: Hashes) -> str:
    """Return why two members' attributes contradict each other, or an empty string if they do not."""
    # A later version may lack an added attribute too, but it declares a new name for it or reports it as UNUSED.
    may_be_earlier = {*other[VERSION].split()} <= {*own[VERSION].split(), *own}  # `own` has the dropped names too
    if may_be_earlier and (early := [name for name in own if own[name].startswith(ADDED) and name not in other]):
        return f"commands change the new attributes {early}, which must wait until every member has them"
    names = own.keys() | other.keys() if own[VERSION] == other[VERSION] else own.keys() & other.keys()
    pairs = {name: {one.get(name, "absent").removeprefix(ADDED) for one in (own, other)} for name in names - {VERSION}}
    differing = sorted(name for name, pair in pairs.items() if len(pair) > 1 and UNUSED not in pair)
    return f"`apply` is not deterministic, or an upgrade has changed its effect on {differing}" if differing else ""
