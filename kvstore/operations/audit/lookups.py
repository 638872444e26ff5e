"""Looks up the names that an audit event needs, but that its request only implies: the user, and a task's queue.

Refused and invalid requests are audited too, so each function returns "" for a name that it cannot find.
"""

from contextlib import suppress
from typing import Any

from google.protobuf.message import DecodeError

from kvstore.errors import KvError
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
