"""The member under test: a real KvServer with all services and access checks, in virtual time and without sockets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path
from typing import Any, Final

from google.protobuf import message_factory

from kvstore.auth.methods import METHODS
from kvstore.auth.settings import AuthSettings, JwtOptions
from kvstore.errors import Code, KvError
from kvstore.pb import POOL
from kvstore.rpc.server.local import LocalMethods, Origin
from tests.sim.member import member as simulated
from tests.sim.member.environment import Environment
from tests.sim.member.options import Options

TOKEN_SECONDS: Final = 2  # short, so that most streams outlive their token
AS_ROOT: Final = Origin(common_name="root")  # logs in with a client certificate, which does not expire as tokens do
PATHS: Final = {path.rpartition(".")[2]: path for path in METHODS}  # by short name, such as "KV/Put"


class Member(simulated.Member):
    """A cluster of one member. Its disk and its threads take no virtual time."""

    def __init__(self, path: Path, seed: int, uses_jwt: bool) -> None:
        secret = path / "jwt-secret"
        secret.write_text("0123456789abcdef" * 4)
        jwt = JwtOptions("HS256", None, secret, TOKEN_SECONDS) if uses_jwt else None
        auth = AuthSettings(jwt=jwt, token_ttl=TOKEN_SECONDS, bcrypt_cost=4, by_certificate=True)
        settings = {"sync": "inline", "auth": auth}
        options = Options(seed=seed, members=1, settings=settings, sync_delay=0, thread_delay=0, slice_steps=10**9)
        super().__init__(Environment(options, path, trace=None), 1)
        self.loop = self.env.loop
        self.uses_jwt = uses_jwt
        self.exchanges: list[Exchange] = []

    async def boot(self) -> None:
        self.start(clock=self.loop.now)  # the test calls into the member, so their clocks must agree
        await asyncio.sleep(5)  # until the cluster has agreed on its version and feature level

    async def cancel_calls(self) -> None:
        for exchange in self.exchanges:
            exchange.cancel()
        await self.advance()

    async def advance(self, nanoseconds: int = 1) -> None:
        """Advance virtual time. One nanosecond is enough to run everything that is not waiting for a timer."""
        woken = self.loop.create_future()
        self.loop.at(self.loop.now + nanoseconds, woken.set_result, None)
        await woken

    async def call(self, method: str, request: Any, origin: Origin = AS_ROOT) -> Any:
        """Make a unary call and return its response. Raises KvError."""
        return _parse(method, await self.methods.call(PATHS[method], request.SerializeToString(), origin))


class Exchange:
    """One call of any kind, which runs in the background and collects its responses."""

    def __init__(self, member: Member, method: str, request: Any, origin: Origin) -> None:
        self.error: KvError | None = None
        self.sent = b""  # all requests, encoded
        self._responses: list[Any] = []
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self.send(request)
        self._task = asyncio.create_task(self._run(member.methods, method, origin))
        member.exchanges.append(self)

    @property
    def is_open(self) -> bool:
        return not self._task.done()

    def send(self, request: Any) -> None:
        self.sent += request.SerializeToString()
        self._requests.put_nowait(request.SerializeToString())

    def take_responses(self) -> list[Any]:
        """Return the responses that have arrived since the previous call of this method."""
        if self._task.done() and not self._task.cancelled():
            self._task.result()  # re-raises any unexpected exception
        responses = self._responses
        self._responses = []
        return responses

    def cancel(self) -> None:
        self._task.cancel()

    async def _run(self, local: LocalMethods, method: str, origin: Origin) -> None:
        try:
            if not _descriptor(method).server_streaming:
                self._responses.append(_parse(method, await local.call(PATHS[method], self.sent, origin)))
                return
            async with aclosing(local.stream(PATHS[method], self._outgoing(), origin)) as stream:
                async for raw in stream:
                    response = _parse(method, raw)
                    self._responses.append(response)
                    if method == "Watch/Watch" and response.canceled:  # each stream has only one watch
                        raise KvError(Code.CANCELLED, response.cancel_reason)
        except KvError as error:
            self.error = error

    async def _outgoing(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._requests.get()


def empty_request(method: str) -> Any:
    return message_factory.GetMessageClass(_descriptor(method).input_type)()


def _parse(method: str, raw: bytes) -> Any:
    return message_factory.GetMessageClass(_descriptor(method).output_type).FromString(raw)


def _descriptor(method: str) -> Any:
    return POOL.FindMethodByName(PATHS[method][1:].replace("/", "."))
