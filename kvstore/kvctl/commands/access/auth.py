"""`kvctl auth`. The output matches etcdctl's."""

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.client.errors import ClientError, PreconditionFailed
from kvstore.errors import ROLE_EXISTS, ROOT_ROLE_NOT_EXIST
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import escaped, say
from kvstore.kvctl.printers import response_json
from kvstore.kvctl.session import Session, SimpleOrJson

if TYPE_CHECKING:
    from kvstore.client.auth import Access


async def auth_enable(session: SimpleOrJson) -> None:
    """Enable authentication, so that every request requires a user.

    The user root must exist, and is granted the root role if necessary.

    Example:

    kvctl user add root

    kvctl auth enable
    """
    client = session.client
    # Warn first. Once authentication is enabled, a client without credentials can no longer read the permissions.
    await warn_of_readers(session)
    try:
        header = await client.auth.enable()
    except PreconditionFailed as error:
        if error.message != ROOT_ROLE_NOT_EXIST.message:
            raise
        try:
            # The user root lacks the root role, which may or may not exist.
            await client.auth.role_add("root")
        except PreconditionFailed as role_error:
            if role_error.message != ROLE_EXISTS.message:
                raise
        await client.auth.user_grant_role("root", "root")
        header = await client.auth.enable()
    session.show(response_json(header), "Authentication Enabled")


async def auth_disable(session: SimpleOrJson) -> None:
    """Disable authentication, which gives every client full access. Users and roles are kept.

    Example:

    kvctl --user root auth disable
    """
    header = await session.client.auth.disable()
    session.show(response_json(header), "Authentication Disabled")


async def auth_status(session: SimpleOrJson) -> None:
    """Print whether authentication is enabled, and the auth revision. No credentials are required.

    Example:

    kvctl auth status -w json
    """
    status = await session.client.auth.status()
    session.show(
        response_json(status.header, enabled=status.enabled, authRevision=status.revision),
        f"Authentication Status: {str(status.enabled).lower()}",
        f"AuthRevision: {status.revision}",
    )


async def auth_workers(
    session: SimpleOrJson,
    kind: Annotated[str, typer.Argument(metavar="[read|readwrite]", help="The permission to require.")] = "",
) -> None:
    """Print or set the permission on a queue that a worker needs to take and complete its tasks.

    With read, the default, a read-only user can destroy work. Setting it requires root.

    Example:

    kvctl auth workers readwrite
    """
    if kind not in ("", "read", "readwrite"):
        raise usage(f"auth workers: the permission must be read or readwrite, not {kind!r}")
    auth = session.client.auth
    if kind:
        access = await auth.set_access(workers_need_write=kind == "readwrite")
    else:
        access = await auth.access()

    needed = "readwrite" if access.workers_need_write else "read"
    session.show({"workers": needed, "queue_readers": access.queue_readers}, f"Workers need {needed} on their queues")
    if access.queue_readers and access.workers_need_write:
        say(f"These users may only read some queues, and cannot run their workers: {_reader_names(access)}")
    _warn_if_readers_can_work(access)


async def warn_of_readers(session: Session) -> None:
    """Warn if users who may only read a queue can also take and complete its tasks."""
    # The warning is optional, so a failed request is ignored. For example, etcd does not support it.
    with suppress(ClientError):
        _warn_if_readers_can_work(await session.client.auth.access())


def _warn_if_readers_can_work(access: "Access") -> None:
    if access.queue_readers and not access.workers_need_write:
        say(
            f"warning: these users can take and complete the tasks of queues that they may only read: "
            f"{_reader_names(access)}. Grant readwrite to the real workers, and run `kvctl auth workers readwrite`."
        )


def _reader_names(access: "Access") -> str:
    return ", ".join(map(escaped, access.queue_readers))
