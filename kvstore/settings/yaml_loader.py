"""The YAML loader of all settings and of `kvctl import`."""

from typing import IO

from yaml._yaml import CParser
from yaml.composer import Composer
from yaml.constructor import SafeConstructor
from yaml.resolver import Resolver


class Loader(Composer, CParser, SafeConstructor, Resolver):
    """Parses with libyaml, because PyYAML's own parser refuses the tabs that YAML allows between words.

    The nodes are composed in Python, because the composer in C overflows the stack on a deeply nested document.
    """

    def __init__(self, stream: str | IO[bytes]) -> None:
        CParser.__init__(self, stream)
        Composer.__init__(self)
        SafeConstructor.__init__(self)
        Resolver.__init__(self)
