"""Reload TLS files when they change, so that certificates and CAs can be replaced without a restart.

    live = LiveTls(settings)
    await loop.create_server(protocol, ssl=live.context)
    await live.keep_fresh()

New connections use the new files. `live.admission` closes the open connections that those files no longer trust.
"""

import asyncio
import re
import ssl
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn, final

from kvstore.rpc.certificate_files import Expiry, check_authorities
from kvstore.rpc.certificate_policy import Admission, read_revoked
from kvstore.rpc.lazy_log import LazyLogger
from kvstore.rpc.tls import ALPN, RELOADABLE, ChannelTls, FileStamp, ServerTls, stamp_of

log = LazyLogger(__name__)

RELOAD_SECONDS: Final = 1.0  # how often the files are checked for changes
_PEM_BODY: Final = re.compile(rb"CERTIFICATE-----([^-]+)-----END")  # the base64 between BEGIN and END


@final
class _ReplaceableContext(ssl.SSLContext):
    """Passes each new connection to the newest SSL context, since a listener's own context cannot be replaced.

    Reloading the files into one context would not work: OpenSSL cannot remove a CA from a context, and would resume old
    TLS sessions.
    """

    current: ssl.SSLContext

    def wrap_bio(self, *arguments: Any, **named: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*arguments, **named)


@final
class LiveTls:
    """The TLS state of a server or channel. When its files change, `context` and `admission` are updated in place."""

    def __init__(self, tls: ServerTls | ChannelTls, protocols: tuple[str, ...] = ALPN) -> None:
        """`protocols` are the ALPN protocols that a server offers. Raises OSError, ssl.SSLError or ValueError."""
        self.tls = tls
        if isinstance(tls, ServerTls):
            self._ca_file = tls.client_ca_file
            self._make_context: Callable[[], ssl.SSLContext] = partial(tls.context, protocols)
            self.admission = Admission(tls.allowed, checks_address=tls.of_its_address)
        else:
            self._ca_file = tls.ca_file
            self._make_context = tls.context
            self.admission = Admission(tls.allowed)
        is_member = isinstance(tls, ServerTls) or tls.is_member
        self._expiry = Expiry(tls.cert_file) if is_member and tls.cert_file else None
        self._files = (tls.cert_file, tls.key_file, self._ca_file, tls.crl_file)
        self._loaded_stamp: FileStamp = ()  # identifies the versions of the files in use
        self._logged_error = ""  # the last error that was logged
        self.context = _ReplaceableContext(ssl.PROTOCOL_TLS_SERVER)

        self.load()
        RELOADABLE.add(self)

    def load(self) -> None:
        """Reload the files. Raises OSError, ssl.SSLError or ValueError, in which case nothing changes."""
        stamp = stamp_of(self._files)
        trusted = _read_trusted(self._ca_file)
        context = self._make_context()
        revoked = read_revoked(self.tls.crl_file) if self.tls.crl_file is not None else frozenset()
        if self._expiry is not None:
            if self._ca_file is not None:
                check_authorities(self._ca_file, self.tls.cert_file)
            self._expiry.update()

        self._loaded_stamp = stamp
        self.context.current = context
        self.admission.update(context, trusted, revoked)

    def load_if_changed(self) -> bool:
        """Reload the files if they have changed, and return whether they had. Raises the same errors as `load`."""
        self.admission.forget_closed()
        if self._expiry is not None:
            self._expiry.warn_if_passed()
        if stamp_of(self._files) == self._loaded_stamp:
            return False
        self.load()
        return True

    async def keep_fresh(self) -> NoReturn:
        """Call `refresh` periodically, until the task is cancelled."""
        while True:
            await asyncio.sleep(RELOAD_SECONDS)
            self.refresh()

    def refresh(self) -> None:
        """Reload changed files. If they are unusable, log that once and keep the previous certificates."""
        try:
            if self.load_if_changed():
                self._logged_error = ""
                log.info("reloaded certificates", certificate=str(self.tls.cert_file))
        except Exception as error:  # keep reloading, whatever exception a parser raises
            if str(error) != self._logged_error:
                self._logged_error = str(error)
                log.warning("new certificates cannot be read; keeping the previous ones", reason=self._logged_error)


def _read_trusted(ca_file: Path | None) -> frozenset[bytes]:
    """Return the certificates in the file. SSLContext.get_ca_certs would omit self-signed ones that are not CAs."""
    if ca_file is None:
        return frozenset()
    bodies = _PEM_BODY.findall(ca_file.read_bytes())
    return frozenset(b"".join(body.split()) for body in bodies)
