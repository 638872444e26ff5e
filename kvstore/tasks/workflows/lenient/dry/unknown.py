"""The placeholder for a result in a *dry run*, which replays a workflow's new code without running any step.

await step(audit)              # the result is ignored, so the dry run goes on
if await step(is_fraud):       # the result is needed, so the dry run ends undecided
"""

from typing import Final, NoReturn, final

from kvstore.tasks.workflows.errors import UNDECIDED
from kvstore.tasks.workflows.run import Run

_SPECIAL_METHODS: Final = (  # the special methods of an unknown result
    "getattr getitem call format str repr bool eq ne lt le gt ge hash len iter contains int float index neg abs round "
    "add sub mul truediv floordiv mod radd rsub rmul rtruediv rfloordiv rmod"
)


@final
class Unknown:
    """The result of a step or a child that a dry run has not started. Any use of it ends that run undecided."""

    def __init__(self, run: Run) -> None:
        self.__run = run

    def _use(self, *_: object, **__: object) -> NoReturn:
        raise self.__run.stop(UNDECIDED)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Stop the run without raising. `isinstance` and `match` read this in code that may swallow exceptions."""
        self.__run.stop(UNDECIDED)
        return Unknown


for _name in _SPECIAL_METHODS.split():
    setattr(Unknown, f"__{_name}__", Unknown._use)
