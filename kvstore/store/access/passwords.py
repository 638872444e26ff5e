"""Hashes and checks passwords with bcrypt, in threads.

bcrypt is slow on purpose (50 ms at the default cost) and releases the GIL while it computes. There are few threads, so
a flood of logins delays other logins and nothing else. A login with an unknown user name takes as long as one with a
wrong password, so the time does not tell which names exist.
"""

import asyncio
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, final

from kvstore.errors import PASSWORD_TOO_LONG, STOPPED

THREADS: Final = 2
BYTES_MAX: Final = 72  # bcrypt ignores the rest of a longer password


@final
class Passwords:
    def __init__(self, cost: int) -> None:
        self._cost = cost
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="bcrypt")
        self._dummy_hash = b""  # the hash that is checked for a user who does not exist
        self._stopped = False

    async def hash(self, password: str) -> str:
        """Return the password's bcrypt hash in base64, the form used in requests. Raises KvError."""
        raw = password.encode()
        if len(raw) > BYTES_MAX:
            raise PASSWORD_TOO_LONG.fresh()
        return b64encode(await self.run(lambda: self._hash(raw))).decode()

    async def fits(self, password: str, hashed: bytes) -> bool:
        """Check a password against its bcrypt hash, which is b"" for an unknown user. Raises KvError."""
        return await self.run(lambda: self._fits(password.encode()[:BYTES_MAX], hashed))

    # Methods that run in a thread. They import bcrypt on first use.

    def _hash(self, password: bytes) -> bytes:
        import bcrypt

        return bcrypt.hashpw(password, bcrypt.gensalt(self._cost))

    def _fits(self, password: bytes, hashed: bytes) -> bool:
        import bcrypt

        if not hashed:
            self._dummy_hash = self._dummy_hash or self._hash(b"")
            bcrypt.checkpw(password, self._dummy_hash)
            return False
        try:
            return bcrypt.checkpw(password, hashed)
        except ValueError:
            return False  # the stored value is not a bcrypt string, so no password matches

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in a thread, unless the caller gives up before it begins. Raises KvError."""
        if self._stopped:
            raise STOPPED.fresh()
        return await asyncio.get_running_loop().run_in_executor(self._threads, work)

    def stop(self) -> None:
        self._stopped = True
        self._threads.shutdown(wait=False, cancel_futures=True)
