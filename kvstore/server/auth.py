"""Authentication: identifies the caller for the RPC server, the services and the gateway.

    call --metadata--> identify --> Identity(user, revision) --> Proposal(user, auth_revision) --> decided in apply
                                                             --> table.refuse_read(...)        --> decided at the read

While authentication is enabled, the RPC server consults the `Guard` (rpc/server/gate.py) before each handler. The rules
for all methods are in one table (kvstore/auth/methods.py). A token may have been issued by a member that has applied
more than this one. The token contains the index that this member must apply before it knows the token, and the call
waits for that. Likewise, a call waits for the keys of the OIDC issuer if its token names an unknown one. Another member
may also have acknowledged a change of permissions, so the guard passes the read barrier before any decision that is
final. kvstore/auth/DESIGN.md lists what a service must do.

There are three kinds of token. A *simple* token is "RANDOM.INDEX", and is issued through the log. With
--auth-token=jwt, a member signs a JWT instead. An OIDC token is signed by an outside issuer.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Final, final
from weakref import WeakKeyDictionary, WeakValueDictionary

import structlog
from google.protobuf.message import DecodeError

from kvstore.auth import methods, tokens
from kvstore.auth.changes import TokenChange
from kvstore.auth.settings import AuthSettings, JwtOptions
from kvstore.auth.table import NOBODY, AuthTable, Identity
from kvstore.auth.tokens import SimpleTokens
from kvstore.errors import (
    AUTH_FAILED,
    AUTH_NOT_ENABLED,
    AUTH_OLD_REVISION,
    INVALID_AUTH_TOKEN,
    NO_PASSWORD_USER,
    Code,
    KvError,
    token_refused,
)
from kvstore.pb.command_pb2 import Authenticate
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, MemberAddRequest, PutRequest, RangeRequest, TxnRequest
from kvstore.rpc.server.base import Call, Caller, CallHandler, Stream, StreamHandler, StreamHandlerFactory
from kvstore.rpc.server.gate import handle
from kvstore.server.background import Background
from kvstore.server.deferred_stream import DeferredStream
from kvstore.server.passwords import Passwords
from kvstore.server.replica import Replica, try_linearizable
from kvstore.state.checks import check_delete_range, check_put, check_range, check_txn, good_peer_urls
from kvstore.state.command import Op
from raft.errors import Stopped

if TYPE_CHECKING:
    from kvstore.auth.jwt import JwtTokens
    from kvstore.auth.oidc import Verified
    from kvstore.server.issuer import Issuers

log = structlog.get_logger(__name__)

LOGIN_ATTEMPTS: Final = 5  # a login is retried if users or roles change during its password check
WAITING_MAX: Final = 1000  # maximum number of calls waiting for the entry that issued their token to be applied
HELD_BYTES_MAX: Final = 4 << 20  # how much a stream buffers while its member catches up
AUTHORIZE_SECONDS: Final = 1.0  # short, because operators need the status of a member that lags or is cut off
TOKEN_WAIT_SECONDS: Final = 5.0  # how long a call waits for this member to apply the entry that issued its token
POLL_SECONDS: Final = 1.0  # how often the key files and the OIDC tokens of open streams are checked
BEARER: Final = "bearer "  # in any case (RFC 9110)

# The code is UNAVAILABLE so that etcd's clients open another stream, for which they log in again.
LOGGED_OUT: Final = KvError(
    Code.UNAVAILABLE, "kvstore: the credentials of this stream are no longer valid; log in again"
)


# By method: a function of the encoded request and --max-txn-ops that raises KvError if the request is invalid.
_VALIDATORS: Final[dict[str, Callable[[bytes, int], object]]] = {
    "/etcdserverpb.KV/Range": lambda request, _: check_range(RangeRequest.FromString(request)),
    "/etcdserverpb.KV/RangeStream": lambda request, _: check_range(RangeRequest.FromString(request)),
    "/etcdserverpb.KV/Put": lambda request, _: check_put(PutRequest.FromString(request)),
    "/etcdserverpb.KV/DeleteRange": lambda request, _: check_delete_range(DeleteRangeRequest.FromString(request)),
    "/etcdserverpb.KV/Txn": lambda request, max_ops: check_txn(TxnRequest.FromString(request), max_ops),
    "/etcdserverpb.Cluster/MemberAdd": lambda request, _: good_peer_urls(
        MemberAddRequest.FromString(request).peerURLs, allow_unix=True
    ),
}


@final
class Auth:
    """Identifies callers, checks their permissions before a handler runs, and issues tokens."""

    def __init__(self, replica: Replica, settings: AuthSettings) -> None:
        """Raises ValueError or OSError when the keys of --auth-token cannot be used."""
        self._replica = replica
        self._store = replica.store
        self._by_certificate = settings.by_certificate
        self._jwt = jwt_tokens(settings.jwt)  # None if this member issues simple tokens
        self._jwt_options = settings.jwt
        self._issuers: Issuers | None = None
        if settings.oidc is not None:
            from kvstore.server import issuer  # imported late, since it loads the cryptography package

            self._issuers = issuer.Issuers(settings.issuers, replica.config.data_dir)
        self._oidc_logins: WeakKeyDictionary[Login, Verified] = WeakKeyDictionary()  # the logins with OIDC tokens
        self._simple = SimpleTokens(settings.token_ttl)
        self.passwords = Passwords(settings.bcrypt_cost)
        self._waiting = 0  # how many calls wait for this member to apply the entry that issued their token
        self._background = Background()
        # Callbacks that run when users or roles change, before any later write is sent to a client. They must not
        # raise.
        self.on_change: list[Callable[[], None]] = []
        self._announced_table = self.table
        self._delegated: WeakValueDictionary[str, Login] = WeakValueDictionary()  # the logins from `delegate`, by token
        self._store.on_swap += (self.forget, self._announce)

    @property
    def table(self) -> AuthTable:
        """Users and roles in the state that a read would see now."""
        return self._store.auth

    @property
    def is_on(self) -> bool:
        return self._store.auth.enabled

    # Identifying the caller

    def identify(self, caller: Caller) -> Identity:
        """Return the caller's identity, or NOBODY if authentication is off or the caller has no token or certificate.

        Raises KvError if the token is invalid.
        """
        store = self._store
        table = store.auth
        if not table.enabled:
            return NOBODY

        token = _token(caller)
        if token:
            # The fast path is for a simple token that this member has checked before.
            identity = self._simple.recall(token, self._replica.now(), store.last_entry_time, table.revision)
            if identity is None:
                identity = self._identify_token(token, table)
            if identity is None:
                raise INVALID_AUTH_TOKEN.fresh()
            return identity

        # etcd's gateway presents the member's own certificate, so ignore it for gateway calls (CVE-2018-16886).
        if self._by_certificate and not caller.text("grpcgateway-accept"):
            name = caller.common_name
            return Identity(name, table.revision) if name else NOBODY
        return NOBODY

    def signed_name(self, caller: Caller) -> str:
        """Return the user that the issuer has signed in the caller's token, even if `identify` refuses it, or ""."""
        if self._issuers is None:
            return ""
        token = _token(caller)
        verdict = self._issuers.of(token).tokens.verdict(token)
        if verdict is None or isinstance(verdict, KvError):
            return ""
        return verdict.user

    def delegate(self, caller: Caller) -> "tuple[str, Login] | None":
        """Return a token for calls that this member makes on the caller's behalf, or None if the caller has no token.

        Such calls may continue after the caller's own token has expired. The new token is valid as long as the returned
        Login is referenced, and never leaves the process.
        """
        if not _token(caller):
            return None
        token = f"{tokens.draw()}.{self._index_of(caller)}"
        login = self._delegated[token] = Login(self, caller)
        return token, login

    def _identify_token(self, token: str, table: AuthTable) -> Identity | None:
        """Try each kind of token in turn. Returns None if the token is unknown, and raises KvError if it is refused."""
        login = self._delegated.get(token)
        if login is not None:
            return login.identity()

        verified = self._verify_oidc_token(token)
        if verified is not None:
            user = table.users.get(verified.user)
            # A user with a password is a local user. The issuer's tokens must not give access to such an account.
            if user is None or not user.options.no_password:
                raise token_refused(f"there is no user {verified.user!r:.300} that was added with --no-password")
            return Identity(verified.user, table.revision)

        if self._jwt is not None:
            return self._jwt.check(token, self._replica.agreed_time() / 1e9)
        return self._identify_simple_token(token, table)

    def _identify_simple_token(self, token: str, table: AuthTable) -> Identity | None:
        parts = tokens.split(token)
        if parts is None:
            return None
        random_part, index = parts
        user = self._simple.user_of(random_part, self._replica.now(), self._store.last_entry_time)
        if user is None:
            return None
        if index <= self._store.applied_index:
            self._simple.remember(token, random_part)  # for the fast paths of `identify` and `is_ahead`
        return Identity(user, table.revision)

    def _verify_oidc_token(self, token: str) -> "Verified | None":
        if self._issuers is None:
            return None
        return self._issuers.of(token).verified(token, self._replica.agreed_time() / 1e9)

    def end_with_token(self, login: "Login", caller: Caller) -> None:
        """If the caller has an OIDC token, make the login end when that token expires.

        Letting a token expire is an issuer's only way to revoke access.
        """
        token = _token(caller)
        parent = self._delegated.get(token)
        verified = self._verify_oidc_token(token) if parent is None else self._oidc_logins.get(parent)
        if verified is not None:
            self._oidc_logins[login] = verified

    def is_ahead(self, caller: Caller) -> bool:
        """Whether the caller's token comes from a log entry or an OIDC key that this member does not have yet."""
        token = _token(caller)
        if not token or token in self._simple.remembered:
            return False
        if self._issuers is not None and self._issuers.of(token).lacks_key(token):
            return True
        return self._index_of(caller) > self._store.applied_index

    def _index_of(self, caller: Caller) -> int:
        """Return the log index that this member must apply to know the caller's simple token, or 0."""
        if self._jwt is not None:
            return 0
        parts = tokens.split(_token(caller))
        if parts is None:
            return 0
        _, index = parts
        return index

    async def caught_up(self, caller: Caller) -> None:
        """Wait until this member has the entry or the key that issued the caller's token. May give up silently."""
        if not self.is_on or not self.is_ahead(caller) or self._waiting >= WAITING_MAX:
            return
        self._waiting += 1
        try:
            token = _token(caller)
            if self._issuers is not None and self._issuers.of(token).lacks_key(token):
                await self._issuers.of(token).refreshed()
                return
            async with asyncio.timeout(TOKEN_WAIT_SECONDS):
                await self._replica.node.wait_applied(self._index_of(caller))
        except (TimeoutError, Stopped):
            return
        finally:
            self._waiting -= 1

    async def learn_permissions(self) -> None:
        """Wait for the changes of users and roles that were acknowledged, unless this member cannot get them soon."""
        if self._replica.leader_id:
            await try_linearizable(self._replica, AUTHORIZE_SECONDS)

    # Guard: called by the RPC server while authentication is on

    def refusal(self, method: str, caller: Caller, request: bytes) -> KvError | None:
        if methods.METHODS[method] in methods.WITHOUT_TOKEN:
            return None
        try:
            refused = methods.refusal(method, self.table, self.identify(caller), request)
        except KvError as error:
            refused = error
        if refused is None:
            return None
        return self._validation_error(method, request) or refused

    def _validation_error(self, method: str, request: bytes) -> KvError | None:
        """Return the validation error of a request, if any. As in etcd, it takes precedence over permission errors."""
        check = _VALIDATORS.get(method)
        try:
            if check is not None:
                check(request, self._replica.config.max_txn_ops)
        except KvError as error:
            return error
        except DecodeError:
            pass
        return None

    def admit(self, method: str, calls: list[Call], handler: CallHandler) -> list[Call]:
        """Return the calls that may proceed now. The others are checked again once this member has caught up."""
        admitted = []
        for call in calls:
            if self.is_ahead(call) or self.refusal(method, call, call.request) is not None:
                self._background.start(self._admit_later(method, call, handler))
            else:
                admitted.append(call)
        return admitted

    async def _admit_later(self, method: str, call: Call, handler: CallHandler) -> None:
        try:
            await self.check(method, call, call.request)
        except KvError as error:
            call.fail(error.with_traceback(None))
        else:
            handle([call], handler)

    async def check(self, method: str, caller: Caller, request: bytes) -> None:
        """Raise KvError if the caller may not make this request."""
        await self.caught_up(caller)
        refused = self.refusal(method, caller, request) if self.is_on else None
        # For some methods this check is final: permissions are not checked again when the request is applied or read. A
        # final check needs the newest permissions. If authentication seems to be off, it may have just been enabled,
        # but only the methods that need root wait to find that out.
        is_final = False
        if method in methods.DECIDED_BY_RULE:
            is_final = self.is_on or methods.METHODS[method] is methods.root
        if refused is not None or is_final:
            await self.learn_permissions()
            refused = self.refusal(method, caller, request)
        if refused is not None:
            raise refused.fresh()

    def open(self, stream: Stream, factory: StreamHandlerFactory) -> StreamHandler:
        """Hold back a new stream's handler until this member knows the caller's token and the newest permissions."""
        deferred = DeferredStream(stream, factory, HELD_BYTES_MAX)
        self._background.start(self._open_later(stream, deferred))
        return deferred

    async def _open_later(self, stream: Stream, deferred: DeferredStream) -> None:
        await self.caught_up(stream)
        await self.learn_permissions()
        deferred.begin()

    # Logging in

    async def log_in(self, name: str, password: str) -> str:
        """Check the password and return a token. Raises KvError. Call it after a read barrier."""
        for _ in range(LOGIN_ATTEMPTS):
            table = self.table
            if not table.enabled:
                raise AUTH_NOT_ENABLED.fresh()
            await self.check_password(table, name, password)
            try:
                return await self._token_for(Identity(name, table.revision))
            except KvError as error:
                # Users or roles changed during the password check. The password may have changed too, so retry.
                if error != AUTH_OLD_REVISION:
                    raise
        raise AUTH_OLD_REVISION.fresh()

    async def check_password(self, table: AuthTable, name: str, password: str) -> None:
        """Raise KvError unless this is the user's password."""
        user = table.users.get(name)
        if user is not None and user.options.no_password:
            raise NO_PASSWORD_USER.fresh()
        # An unknown user is checked too, so that the duration does not reveal which names exist.
        if not await self.passwords.fits(password, b"" if user is None else user.password):
            # A name that is not a user's may be a password that was typed into the wrong field.
            log.warning("login failed", user="" if user is None else name)
            raise AUTH_FAILED.fresh()

    async def _token_for(self, identity: Identity) -> str:
        """Issue a token. Raises AUTH_OLD_REVISION if users or roles have changed since `identity.revision`."""
        login = Authenticate(user=identity.user)
        random_part = ""
        if self._jwt is None:
            random_part = tokens.draw()
            login.token = tokens.digest(random_part)
        # A JWT is not stored. The login still goes through the log, so that the state machine checks `auth_revision`.
        await self._replica.propose_one(Op.AUTHENTICATE, login.SerializeToString(), auth_revision=identity.revision)

        jwt = self._jwt
        if jwt is None:
            return f"{random_part}.{self._store.applied_index}"
        now = self._replica.agreed_time() / 1e9
        return await self.passwords.run(lambda: jwt.issue(identity, now))  # signing is slow, so use a thread

    # Rotation and expiry

    def start(self, spawn: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        if self._jwt_options is not None:
            spawn(self._follow_key_files(self._jwt_options))
        if self._issuers is not None:
            for issuer in self._issuers.by_url.values():
                spawn(issuer.run())
            spawn(self._end_expired_logins(self._issuers))

    async def _follow_key_files(self, options: JwtOptions) -> None:
        from kvstore.auth.jwt import JwtTokens, read_key_files

        problem = ""
        while self._jwt is not None:
            await asyncio.sleep(POLL_SECONDS)
            try:
                if read_key_files(options) != self._jwt.files:
                    self._jwt = await asyncio.to_thread(JwtTokens, options)  # checking an RSA key takes long
                    log.info("reloaded the keys of --auth-token")
                problem = ""
            except (OSError, ValueError) as error:
                if problem != str(error):
                    log.warning("new keys of --auth-token cannot be used; keeping the previous ones", reason=str(error))
                problem = str(error)

    async def _end_expired_logins(self, issuers: "Issuers") -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if self._end_logins(issuers, self._replica.agreed_time() / 1e9) and self.is_on:
                for changed in self.on_change:
                    changed()

    def _end_logins(self, issuers: "Issuers", now: float) -> bool:
        """End the logins whose OIDC tokens are no longer valid, and return whether there were any."""
        ended = [login for login, token in self._oidc_logins.items() if not issuers.is_valid(token, now)]
        for login in ended:
            login.has_ended = True
            del self._oidc_logins[login]
        return bool(ended)

    # Called by the applier and the server

    def changed(self, changes: list[TokenChange]) -> None:
        self._simple.changed(changes, self._replica.now())
        self._announce()

    def _announce(self) -> None:
        """Run the callbacks in `on_change` if users or roles have changed since the last call."""
        before = self._announced_table
        self._announced_table = self.table
        if self.is_on and self.table is not before:
            for changed in self.on_change:
                changed()

    def forget(self) -> None:
        """Drop all simple tokens, because this member cannot tell whether they are still valid."""
        self._simple.clear()

    async def stop(self) -> None:
        self.passwords.stop()
        await self._background.stop()


@final
class Login:
    """The logged-in user of a stream.

    The login ends when the user is deleted or gets a new password. It outlives a member's token, but not an OIDC token.
    """

    def __init__(self, auth: Auth, caller: Caller) -> None:
        self._auth = auth
        self._caller = caller
        self.user = ""
        self.has_ended = False
        self._password = b""  # the salted hash, which also reveals if the user was deleted and recreated

    def identity(self) -> Identity:
        """Return the stream's identity according to the current users and roles. Raises KvError."""
        table = self._auth.table
        if not table.enabled:
            return NOBODY

        if not self.user:  # the first call with authentication on ties the login to its user
            identity = self._auth.identify(self._caller)
            refused = table.refuse_stale(identity)
            if refused is not None:
                raise refused.fresh()
            self._auth.end_with_token(self, self._caller)
            self.user = identity.user
            self._password = table.users[identity.user].password

        user = table.users.get(self.user)
        if user is None or user.password != self._password or self.has_ended:
            raise LOGGED_OUT.fresh()
        return Identity(self.user, table.revision)


def jwt_tokens(options: JwtOptions | None) -> "JwtTokens | None":
    """Return the JWT issuer, or None for simple tokens. Raises ValueError or OSError if the keys cannot be used."""
    if options is None:
        return None
    from kvstore.auth.jwt import JwtTokens  # imported late, since it loads the cryptography package

    return JwtTokens(options)


def _token(caller: Caller) -> str:
    token = caller.text("token") or caller.text("authorization")  # etcd accepts both headers
    # Most tokens contain no space, and testing for one is cheaper than calling `lower`.
    if " " in token and token.lower().startswith(BEARER):
        return token[len(BEARER) :].lstrip()
    return token
