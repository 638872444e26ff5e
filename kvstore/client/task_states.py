"""The words for a task's states. People read one set of words, and programs get those of the API."""

from typing import Final

FINISHED: Final = frozenset(("done", "failed", "cancelled"))
WORDS: Final = ("waiting", "delayed", "suspended", "blocked", "running", "completed", "dead-lettered", "cancelled")
_API_NAMES: Final = {"completed": "done", "dead-lettered": "failed", "dead": "failed", "suspended": "delayed"}


def state_word(state: str, is_suspended: bool = False) -> str:
    """Return the word that people read for a state of the API."""
    return "suspended" if is_suspended else {"done": "completed", "failed": "dead-lettered"}.get(state, state)


def api_state(word: str) -> str | None:
    """Return the API's name for a state that is given in either set of words, or None if there is no such state."""
    word = word.lower()
    return _API_NAMES.get(word, word if word in WORDS or word in FINISHED else None)
