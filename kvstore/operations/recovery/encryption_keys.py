"""Tracks the encryption keys of a shipped log, whose files are base backups and *parts* of consecutive entries.

A key file holds up to 100 keys, one on each line. The first encrypts, and all of them decrypt. A running member notices
a new first key, and switches to it with a new base backup. A member without a key refuses to add to a destination whose
newest backup or timeline is encrypted. If it may not read them, it warns that it writes plaintext.
"""

from typing import NamedTuple, final


class _KeyPeriod(NamedTuple):
    """The encryption key for the entries after a log index."""

    after: int
    key: bytes | None


@final
class EncryptionKeys:
    """Knows which key encrypts which log entries. A key of None means that they are not encrypted.

    The key changes only at a base backup, so that any point in time can be restored with a single key. For example, a
    base backup at index 500 has a new key while only 400 entries are shipped. The entries 401 to 500 then still get the
    old key, like the older base backup that they follow.
    """

    def __init__(self) -> None:
        self._periods = [_KeyPeriod(after=0, key=None)]  # oldest first

    def reset(self, key: bytes | None) -> None:
        """Use this key for all entries."""
        self._periods = [_KeyPeriod(after=0, key=key)]

    @property
    def for_next_part(self) -> bytes | None:
        return self._periods[0].key

    @property
    def newest(self) -> bytes | None:
        return self._periods[-1].key

    def change_after(self, index: int, key: bytes | None) -> None:
        self._periods.append(_KeyPeriod(index, key))

    def forget_shipped(self, shipped_index: int) -> None:
        """Forget the keys whose entries have all been shipped."""
        while len(self._periods) > 1 and self._periods[1].after <= shipped_index:
            del self._periods[0]

    def end_of_next_part(self, applied_index: int) -> int:
        """Return the last index that the next part may have. A part has one key, so it ends where the key changes."""
        key_changes = [period.after for period in self._periods[1:]]
        return min([applied_index, *key_changes])
