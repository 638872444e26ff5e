"""Builds the results that come by the thousand.

A frozen dataclass sets each field through `object.__setattr__`, which takes longer than decoding the response. So `of`
fills a draft, whose class has the same slots but is not frozen, and then assigns the result's class to `__class__`.
"""

from typing import Any


def draft_class(result_class: Any) -> Any:
    return type(f"{result_class.__name__}Draft", (), {"__slots__": result_class.__slots__})
