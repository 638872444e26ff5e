"""The keys of --auth-token=jwt, which are reloaded when their files change, so that a rotation needs no restart.

kvstore.auth.jwt is imported late, since it loads the cryptography package.
"""

import asyncio
from typing import TYPE_CHECKING, Final, final

import structlog

from kvstore.auth.settings import JwtOptions

if TYPE_CHECKING:
    from kvstore.auth.jwt import JwtTokens

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 1.0


def jwt_tokens(options: JwtOptions | None) -> JwtTokens | None:
    """Return the JWT issuer, or None for simple tokens. Raises ValueError or OSError if the keys cannot be used."""
    if options is None:
        return None
    from kvstore.auth.jwt import JwtTokens

    return JwtTokens(options)


@final
class JwtKeys:
    def __init__(self, options: JwtOptions) -> None:
        """Raises ValueError or OSError if the keys cannot be used."""
        from kvstore.auth.jwt import JwtTokens

        self._options = options
        self.tokens = JwtTokens(options)  # signs and checks tokens with the current keys

    async def follow_files(self) -> None:
        """Reload the keys whenever their files change. A problem that persists is logged once."""
        last_problem = ""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                await self._reload_if_changed()
                last_problem = ""
            except (OSError, ValueError) as error:
                if str(error) != last_problem:
                    log.warning("new keys of --auth-token cannot be used; keeping the previous ones", reason=str(error))
                last_problem = str(error)

    async def _reload_if_changed(self) -> None:
        from kvstore.auth.jwt import JwtTokens, read_key_files

        if read_key_files(self._options) != self.tokens.files:
            self.tokens = await asyncio.to_thread(JwtTokens, self._options)  # checking an RSA key takes long
            log.info("reloaded the keys of --auth-token")
