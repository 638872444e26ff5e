"""Looks up the names that a request has or implies: its user, its keys, and a task's queue.

Refused and invalid requests are audited too, so each function returns "" for a name that it cannot find.
"""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from google.protobuf.message import DecodeError

from kvstore.common.accesses import Access, named_accesses
from kvstore.errors import KvError
from kvstore.operations.audit.policy import kind_of, request_type
from kvstore.pb.rpc_pb2 import AuthenticateRequest
from kvstore.queues.state.tasks.admission.ids import id_to_change
from kvstore.queues.state.tasks.reads import queue_of
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.store.access import Auth
from kvstore.store.state.mvcc.store import MvccStore


def user_of(auth: Auth, caller: Any) -> str:
    """Return the verified name of the user of a call or a stream, even if the user's token is refused."""
    try:
        return auth.identify(caller).user
    except KvError:
        opened_by: str = getattr(caller, "opened_by", "")  # an AuditedStream remembers the user who opened it
        return auth.callers.user_in_oidc_token(caller) or opened_by


def login_user(auth: Auth, request: bytes) -> str:
    """Return the user that an encoded AuthenticateRequest names, if that user exists."""
    try:
        name = AuthenticateRequest.FromString(request).name
    except DecodeError:
        return ""
    if name not in auth.table.users:
        return ""  # the name may be a password in the wrong field
    return name


def queue_of_task(store: MvccStore, user: str, task_id: str, is_exact: bool) -> str:
    """Return the queue of a task. Unless `is_exact` is set, its id is first resolved among the queues of the user."""
    rows = TaskRows(store)
    stored_id = task_id
    if not is_exact:
        with suppress(KvError):
            stored_id = id_to_change(rows, store.auth, user, task_id, must_be_unique=False)
    return queue_of(rows, stored_id) or ""


def accesses_in(method: str, request: bytes) -> Iterator[Access]:
    """Yield the accesses that an encoded request names. A malformed request has none."""
    if message_type := request_type(method):
        with suppress(DecodeError):
            yield from named_accesses(message_type.FromString(request), kind_of(method))
