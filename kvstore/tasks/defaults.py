"""The task options that an app gives to its functions when it registers them."""

from collections.abc import Mapping
from typing import Any, final

from kvstore.client.logs import warn


@final
class Defaults(dict[str, Any]):
    """A dict that warns if an option is set too late for a function."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        super().__init__(options)
        self.registered: dict[str, Mapping[str, Any]] = {}  # by name: the options that a function has given itself

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)  # a copy belongs to no app

    def __setitem__(self, option: str, value: Any) -> None:
        handler = getattr(value, "name", None) if option == "on_failure" else None  # it has to be registered first
        missed = [name for name, own in self.registered.items() if option not in own and name != handler]
        if missed and self.get(option) != value:
            warn(f"the new default of {option} misses the functions that are registered already, such as {missed[0]}")
        super().__setitem__(option, value)

    def update(self, *args: Any, **kwargs: Any) -> None:
        for option, value in dict(*args, **kwargs).items():
            self[option] = value

    def setdefault(self, option: str, value: Any = None, /) -> Any:
        self[option] = self.get(option, value)
        return self[option]

    def __ior__(self, options: Any) -> Any:  # type: ignore[misc]
        self.update(options)
        return self
