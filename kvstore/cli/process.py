"""Helpers that make command-line processes start and exit quickly."""

import os
import sys
from typing import NoReturn


def load_structlog() -> None:
    """Import structlog without letting it import rich, which it would use only to colour tracebacks."""
    if "structlog" in sys.modules:
        return
    rich = sys.modules.get("rich")
    sys.modules["rich"] = None  # type: ignore[assignment]  # makes its import fail
    try:
        import structlog  # noqa: F401
    finally:
        del sys.modules["rich"]
        if rich is not None:
            sys.modules["rich"] = rich


def end(code: int) -> NoReturn:
    """Exit without the interpreter's shutdown.

    The shutdown frees every object, which takes as long as running a short command.
    """
    try:
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:  # None if the shell closed the stream
                stream.flush()
    except OSError, ValueError:
        sys.exit(code)  # a normal exit lets Python report the failed flush
    os._exit(code)
