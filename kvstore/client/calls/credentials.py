"""A user's name and password and the token that the last login returned, or a token file that rotates.

Every call carries the token, which is valid at every member. A server refuses a call if it no longer knows the token or
if users have changed since the login. It does so before doing anything else, so it is safe to log in again and repeat
the call, even a write.
"""

import asyncio
import operator
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, final

from kvstore.client.calls.statuses import error_of, rpc_error
from kvstore.client.errors import Unauthenticated
from kvstore.common.redaction import shown_path
from kvstore.errors import AUTH_NOT_ENABLED, AUTH_OLD_REVISION, INVALID_AUTH_TOKEN, USER_EMPTY, Code, KvError
from kvstore.pb.rpc_pb2 import AuthenticateRequest
from kvstore.pb.rpc_pb2_grpc import AuthStub

LOG_IN_AGAIN: Final = (INVALID_AUTH_TOKEN, AUTH_OLD_REVISION, USER_EMPTY)
TOKEN_FILE_SECONDS: Final = 1.0  # how long a token is used before its file is read again
TOKEN_BYTES_MAX: Final = 16 << 10
_TOKEN: Final = re.compile(rb"[!-~]+")  # printable ASCII without spaces, such as a JWT

# A function that runs a login, and may send several copies of it to get past a member that hangs.
Hedged = Callable[[Callable[[], Awaitable[str]]], Awaitable[str]]


class Credentials:
    """A user's name and password, and the token of the last login."""

    # In one attempt. A member that restarts or installs a snapshot forgets even a token that has just been issued.
    renewals_max = 5

    def __init__(self, user: str, password: str) -> None:
        self._user = user
        self._password = password
        # One lock for each channel, so that a login behind data or at an unreachable member blocks no other login.
        self._locks: defaultdict[Any, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._token = ""
        self.is_done = False  # True after a login, or if authentication is off

    def __repr__(self) -> str:
        return f"Credentials({self._user!r})"

    @property
    def token(self) -> str:
        return self._token

    def password_changed(self, user: str, password: str) -> None:
        if user == self._user:
            self._password = password
            self.is_done = False

    async def log_in(self, channel: Any, timeout: float, hedged: Hedged = operator.call) -> None:
        """Log in if needed. Raises TimeoutError, or an AioRpcError that does not contain the password."""
        if self.is_done:
            return
        async with asyncio.timeout(timeout), self._locks[channel]:
            if not self.is_done:  # another call may have logged in while this one waited for the lock
                self._token = await hedged(lambda: self._authenticate(channel, timeout))
                self.is_done = True

    async def _authenticate(self, channel: Any, timeout: float) -> str:
        """Return a new token, or "" if the cluster has authentication off."""
        stub: Any = AuthStub(channel)
        request = AuthenticateRequest(name=self._user, password=self._password)
        try:
            return str((await stub.Authenticate(request, timeout=timeout)).token)
        except rpc_error() as failure:
            if error_of(failure) != AUTH_NOT_ENABLED:
                raise
            return ""

    def refused(self, error: KvError) -> bool:
        """Return whether the server rejected the token. If so, the next `log_in` fetches a new one."""
        if error not in LOG_IN_AGAIN:
            return False
        self.is_done = False
        return True


@final
class TokenFile(Credentials):
    """A token of an OpenID Connect issuer, in a file that another program replaces before the token expires."""

    renewals_max = 1  # a further read would yield the same token

    def __init__(self, path: Path) -> None:
        super().__init__(user="", password="")
        self._path = path.absolute()
        self._given_path = path
        self._read_at = 0.0

    @property
    def token(self) -> str:
        if time.monotonic() > self._read_at + TOKEN_FILE_SECONDS:
            self.read()
        return self._token

    async def log_in(self, channel: Any, timeout: float, hedged: Hedged = operator.call) -> None:
        """Read the file if needed. Raises Unauthenticated if it has never held a token."""
        if self.is_done:
            return
        problem = self.read()
        if problem and not self._token:
            raise Unauthenticated(f"the token file {shown_path(self._given_path)} {problem}")
        self.is_done = True

    def read(self) -> str:
        """Load the token from the file. Returns "" on success, or else why the file is unusable.

        After a failure, the previous token stays in use, because another program may just be replacing the file.
        """
        self._read_at = time.monotonic()
        try:
            with self._path.open("rb") as file:
                content = file.read(TOKEN_BYTES_MAX + 1)
        except OSError as error:
            return f"cannot be read: {error.strerror}"
        if len(content) > TOKEN_BYTES_MAX or not _TOKEN.fullmatch(content.strip()):
            return f"must hold one token of at most {TOKEN_BYTES_MAX} bytes"
        self._token = content.strip().decode()
        return ""

    def refused(self, error: KvError) -> bool:
        # The server rejects an OpenID Connect token with various messages. Read the file again after any of them.
        return super().refused(INVALID_AUTH_TOKEN if error.code is Code.UNAUTHENTICATED else error)


@final
class TokenChannel:
    """A channel whose calls carry the token."""

    def __init__(self, channel: Any, credentials: Credentials) -> None:
        self.channel = channel
        self._credentials = credentials

    def __getattr__(self, name: str) -> Any:
        return getattr(self.channel, name)

    def unary_unary(self, *arguments: Any, **options: Any) -> Any:
        call = self.channel.unary_unary(*arguments, **options)
        if hasattr(call, "begin"):
            return _NativeWithToken(call, self._credentials)
        return _WithToken(call, self._credentials)

    def unary_stream(self, *arguments: Any, **options: Any) -> Any:
        return _WithToken(self.channel.unary_stream(*arguments, **options), self._credentials)

    def stream_stream(self, *arguments: Any, **options: Any) -> Any:
        return _WithToken(self.channel.stream_stream(*arguments, **options), self._credentials)


class _WithToken:
    __slots__ = ("_call", "_credentials")

    def __init__(self, call: Any, credentials: Credentials) -> None:
        self._call = call
        self._credentials = credentials

    def __call__(self, request: Any, *, metadata: Any = None, **options: Any) -> Any:
        token = self._credentials.token
        if token:
            metadata = (("token", token), *(metadata or ()))
        return self._call(request, metadata=metadata, **options)


@final
class _NativeWithToken(_WithToken):
    """Also provides `begin` and `call_of`, which only the unary methods of a native channel have."""

    __slots__ = ()

    def begin(self, request: Any, timeout: float, wake_seconds: float, metadata: Any, key: str) -> Any:
        token = self._credentials.token
        if token:
            metadata = [("token", token), *(metadata or ())]
        return self._call.begin(request, timeout, wake_seconds, metadata, key)

    def call_of(self, stream: Any) -> Any:
        return self._call.call_of(stream)
