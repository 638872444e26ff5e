"""Follows the signing keys of an OpenID Connect issuer. kvstore/auth/oidc.py verifies tokens with them.

The keys are fetched in a thread: at the start, periodically, and when a token names an unknown key. The last good set
is kept in the data directory, so a member serves on while the issuer is down, even after a restart.

The set is in oidc-keys.json or oidc-second-keys.json. The first call with a new key waits up to 3 s for the fetch.
While the issuer is down, the member retries every 10 s, and a token with an unknown key gets UNAVAILABLE. The issuer's
documents may have at most 1 MiB and 100 keys.
"""

import asyncio
import json
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final, final
from urllib import request

import structlog

from kvstore.auth.oidc import OTHER_ISSUER, UNKNOWN_KEY, OidcTokens, Verified
from kvstore.auth.settings import OidcOptions
from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.common.fsync import replace_durably
from kvstore.errors import NOT_APPLIED, Code, KvError
from kvstore.rpc.tls import client_context
from kvstore.store.background import is_set_within

log = structlog.get_logger(__name__)

# The interval of periodic fetches. It limits how long a key is still accepted after the issuer has withdrawn it.
REFRESH_SECONDS: Final = 300.0
RETRY_SECONDS: Final = 10.0
# The minimum time between two fetches, however many tokens name unknown keys.
PAUSE_SECONDS: Final = 2.0
WAIT_SECONDS: Final = 3.0  # how long a call waits for a fetch; less than the clients' default timeout
FETCH_SECONDS: Final = 10.0
DOCUMENT_BYTES_MAX: Final = 1 << 20
_FAILURES: Final = (OSError, ValueError, HTTPException, RecursionError)

# The code is UNAVAILABLE so that clients try another member, which may have the key.
UNREACHABLE: Final = KvError(
    Code.UNAVAILABLE,
    NOT_APPLIED + "the token's signing key is unknown, and the issuer's keys cannot be fetched; see the member's log",
)


@final
class Issuer:
    """Verifies the tokens of one issuer. `run` keeps its keys up to date."""

    def __init__(self, options: OidcOptions, data_dir: Path) -> None:
        self.tokens = OidcTokens(options)
        self._options = options
        self._path = data_dir / f"{options.flag_prefix}-keys.json"
        self._fetch_requested = asyncio.Event()
        self._next_fetch = asyncio.Event()  # set at the end of the next fetch that begins
        self._is_fetching = False
        self._problem = ""  # why the last fetch failed
        self._saved: Any = None  # the content of the file at `_path`
        self._load_saved_keys()

    def _load_saved_keys(self) -> None:
        try:
            saved = json.loads(self._path.read_bytes())
            if saved["issuer"] == self._options.issuer:
                self.tokens.use_keys(saved)
                self._saved = saved
        except FileNotFoundError:
            pass
        except (*_FAILURES, KeyError, TypeError) as error:
            log.warning("ignoring the saved keys of the OIDC issuer", path=str(self._path), reason=str(error))

    def verified(self, token: str, now: float) -> Verified | None:
        """Return what the token proves, or None for another kind of token. Raises KvError with the reason."""
        verdict = self.tokens.verdict(token)  # does not depend on the time, which `refusal` checks below
        if verdict is None:
            return None
        if isinstance(verdict, KvError):
            keys_may_be_stale = self._problem or self._is_fetching
            if verdict is UNKNOWN_KEY and keys_may_be_stale:
                raise UNREACHABLE.fresh()
            raise verdict.fresh()

        refusal = self.tokens.refusal(verdict, now)
        if refusal is not None:
            raise refusal.fresh()
        return verdict

    def lacks_key(self, token: str) -> bool:
        return self.tokens.verdict(token) is UNKNOWN_KEY

    async def refreshed(self) -> None:
        """Request a fetch, and wait for it briefly."""
        self._fetch_requested.set()
        await is_set_within(self._next_fetch, WAIT_SECONDS)

    async def run(self) -> None:
        """Fetch the keys periodically and on request, until this call is cancelled."""
        while True:
            self._fetch_requested.clear()
            # The issuer may publish a key after this fetch has begun. So callers that arrive from now on get a new
            # event, and wait for the following fetch.
            fetched = self._next_fetch
            self._next_fetch = asyncio.Event()

            self._is_fetching = True
            await self._refresh()
            self._is_fetching = False
            fetched.set()

            await asyncio.sleep(PAUSE_SECONDS)
            await is_set_within(self._fetch_requested, RETRY_SECONDS if self._problem else REFRESH_SECONDS)

    async def _refresh(self) -> None:
        last_problem = self._problem
        self._problem = ""
        try:
            async with asyncio.timeout(FETCH_SECONDS):
                key_set = await in_daemon_thread(partial(_fetch_keys, self._options))
            self.tokens.use_keys(key_set)
            saved = {"issuer": self._options.issuer, "keys": key_set["keys"]}
            if saved != self._saved or last_problem:
                await asyncio.to_thread(replace_durably, self._path, json.dumps(saved))
                self._saved = saved
                log.info("fetched the keys of the OIDC issuer", issuer=self._options.issuer, keys=len(saved["keys"]))
        except _FAILURES as error:
            self._problem = str(error) or "the issuer did not respond in time"  # a TimeoutError has no text
            if self._problem != last_problem:
                log.warning(
                    "cannot refresh the keys of the OIDC issuer; keeping the known ones",
                    issuer=self._options.issuer,
                    reason=self._problem,
                )


@final
class Issuers:
    """A member's issuers. Each has its own keys, and verifies only the tokens whose claim iss names it."""

    def __init__(self, settings: list[OidcOptions], data_dir: Path) -> None:
        self.by_url = {options.issuer: Issuer(options, data_dir) for options in settings}
        self._first = self.by_url[settings[0].issuer]

    def of(self, token: str) -> Issuer:
        """Return the issuer that a token names, or else the first one, which will not accept it."""
        for issuer in self.by_url.values():
            if issuer.tokens.has_verified(token):  # spares the other issuer from parsing the token again
                return issuer
        for issuer in self.by_url.values():
            verdict = issuer.tokens.verdict(token)
            if verdict is not None and verdict is not OTHER_ISSUER:
                return issuer
        return self._first

    def is_valid(self, token: Verified, now: float) -> bool:
        return self.by_url[token.issuer].tokens.refusal(token, now) is None


def _fetch_keys(options: OidcOptions) -> Any:
    url = options.keys_url or _discover_keys_url(options)
    return _get(options, url)


def _discover_keys_url(options: OidcOptions) -> str:
    document = _get(options, options.issuer.removesuffix("/") + "/.well-known/openid-configuration")
    if document.get("issuer") != options.issuer:
        raise ValueError(f"the discovery document names the issuer {document.get('issuer')!r:.200}")
    url = document.get("jwks_uri")
    if not isinstance(url, str) or not url.startswith("https://"):
        raise ValueError("the discovery document has no jwks_uri that begins with https://")
    return url


def _get(options: OidcOptions, url: str) -> dict[str, Any]:
    """Fetch a JSON object. Raises ValueError."""
    try:
        body = _download(options, url)
        document = json.loads(body) if len(body) <= DOCUMENT_BYTES_MAX else None
    except _FAILURES as error:
        raise ValueError(f"{url}: {error}") from None
    if not isinstance(document, dict):
        raise ValueError(f"{url}: not a JSON object of at most {DOCUMENT_BYTES_MAX} bytes")
    return document


def _download(options: OidcOptions, url: str) -> bytes:
    """Return the body at a URL. The token file and the CA file are read each time, because they rotate too."""
    headers = {"Accept": "application/json, application/jwk-set+json", "User-Agent": "kvstore"}
    if options.token_file is not None:
        token = options.token_file.read_text("latin-1").strip()
        if not token.isprintable():  # http.client's error would quote the token
            raise ValueError(f"{options.token_file} must hold one line")
        headers["Authorization"] = f"Bearer {token}"

    # This opener follows no redirects, which could take the bearer token elsewhere.
    opener = request.OpenerDirector()
    opener.add_handler(request.ProxyHandler())
    opener.add_handler(request.HTTPSHandler(context=client_context(options.ca_file)))
    with opener.open(request.Request(url, headers=headers), timeout=FETCH_SECONDS) as response:
        if response.status != 200:
            raise ValueError(f"HTTP status {response.status}")
        return bytes(response.read(DOCUMENT_BYTES_MAX + 1))
