"""A member's memory must not grow with the number of threads that have handled large buffers."""

import os
import platform
import subprocess
import sys

import pytest

THREADS = 6
BUFFERS_MIB = 24
PROGRAM = f"""
from concurrent.futures import ThreadPoolExecutor
import psutil
from kvstore.member import memory

memory.limit_arenas()
memory.keep_freed_memory()
memory.tune_for_serving()
before = psutil.Process().memory_info().rss
pools = [ThreadPoolExecutor(1) for _ in range({THREADS})]
for pool in pools:
    pool.submit(lambda: len([b"x" * (1 << 20) for _ in range({BUFFERS_MIB})])).result()
print((psutil.Process().memory_info().rss - before) >> 20)
"""


def growth_mib(**environment: str) -> int:
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM], env=os.environ | environment))


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has arenas")
def test_threads_reuse_the_memory_that_others_have_freed() -> None:
    assert growth_mib() < 3 * BUFFERS_MIB < growth_mib(MALLOC_ARENA_MAX="16")
