"""The YAML loader of all settings and of `kvctl import`."""

import re
from typing import Final

import yaml

_FROM_FIRST_WORD: Final = re.compile(r"[^ \t\r\n\x85\u2028\u2029\ufeff][^\r\n\x85\u2028\u2029]*")
_UNESCAPED_TAB: Final = re.compile(r"(?<!\\)\t")
_BLANK: Final = re.compile(r"[ \t]+")


class Loader(yaml.SafeLoader):
    """Accepts the tabs that YAML allows between words, and that PyYAML refuses. A tab still cannot indent a line.

    The scanner sees a space for each tab after a line's first word, but takes the values from the original text.
    libyaml is no alternative: PyYAML may be built without it, and it refuses a `|` block that begins with a tab.
    """

    def __init__(self, content: str | bytes) -> None:
        super().__init__(content)
        self._text: str = self.buffer  # all of the content, decoded
        if "\t" in self._text:
            self.buffer = _FROM_FIRST_WORD.sub(lambda line: _UNESCAPED_TAB.sub(" ", line[0]), self._text)

    def prefix(self, length: int = 1) -> str:
        return self._text[self.index : self.index + length]

    def scan_to_next_token(self) -> None:
        super().scan_to_next_token()
        while self.peek() == "\t" and (blank := _BLANK.match(self._text, self.index)):
            if not self.flow_level and self.peek(len(blank[0])) not in "#\r\n\0":
                return  # the tab would indent a word
            self.forward(len(blank[0]))
            super().scan_to_next_token()

    def get_mark(self) -> yaml.Mark:
        """Return a position without the line's text, which may hold a secret."""
        return yaml.Mark("the file", self.index, self.line, self.column, None, 0)
