"""Tunes the garbage collector and glibc's allocator for a member that has a process to itself."""

import contextlib
import ctypes
import gc
import os
from typing import Final

ARENAS_MAX: Final = 2
_M_TRIM_THRESHOLD: Final = -1  # the parameters of glibc's mallopt
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def limit_arenas() -> None:
    """Limit the number of glibc's malloc arenas, so that threads share them. Call this before the first thread starts.

    An arena never shrinks below its peak size. By default each thread gets its own arena, up to eight per core, so the
    process would grow by tens of MB whenever another thread first handles large buffers. The variable MALLOC_ARENA_MAX
    sets another number.
    """
    if "MALLOC_ARENA_MAX" not in os.environ:
        with contextlib.suppress(AttributeError):  # only glibc has this call
            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, ARENAS_MAX)


def keep_freed_memory() -> None:
    """Keep freed memory for reuse, from the start on, since a new member copies the store before it serves.

    By default, large buffers and the memtables go back to the kernel, and faulting their pages in again takes a sixth
    of the time of a large write.
    """
    with contextlib.suppress(AttributeError):  # only glibc has this call
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_THRESHOLD, 4 << 20)
        libc.mallopt(_M_TRIM_THRESHOLD, 64 << 20)


def tune_for_serving() -> None:
    """Tune the garbage collector and the allocator for steady operation. Call this once the member has started."""
    # Most objects that exist after startup are permanent, so exclude them from garbage collection, and collect less
    # often.
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 20)
    with contextlib.suppress(AttributeError):  # only glibc has this call
        ctypes.CDLL(None).malloc_trim(0)  # returns the memory that was freed during startup to the kernel
