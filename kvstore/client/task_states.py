"""The words for a task's states. People read one set of words, and programs get those of the API."""

from typing import Final

FINISHED: Final = frozenset(("done", "failed", "cancelled"))
WORDS: Final = ("waiting", "delayed", "suspended", "blocked", "running", "completed", "dead-lettered", "cancelled")
_API_NAMES: Final = {"completed": "done", "dead-lettered": "failed", "dead": "failed", "suspended": "delayed"}
_WORDS_BY_API_NAME: Final = {"done": "completed", "failed": "dead-lettered"}


def state_word(state: str, is_suspended: bool = False) -> str:
    """Return the word that people read for a state of the API."""
    if is_suspended:
        return "suspended"
    return _WORDS_BY_API_NAME.get(state, state)


def api_state(word: str) -> str | None:
    """Return the API's name for a state that is given in either set of words, or None if there is no such state."""
    word = word.lower()
    if word in _API_NAMES:
        return _API_NAMES[word]
    if word in WORDS or word in FINISHED:
        return word
    return None
