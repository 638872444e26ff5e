"""`kvctl auth`. The output matches etcdctl's."""

from typing import Annotated

import typer

from kvstore.client.errors import PreconditionFailed
from kvstore.errors import ROLE_EXISTS, ROOT_ROLE_NOT_EXIST
from kvstore.kvctl.context import SimpleOrJson
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import escaped, say
from kvstore.kvctl.printers import response_json


async def auth_enable(context: SimpleOrJson) -> None:
    """Enable authentication, so that every request requires a user.

    The user root must exist, and is granted the root role if necessary.

    Example:

    kvctl user add root

    kvctl auth enable
    """
    client = context.client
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
    context.show(response_json(header), "Authentication Enabled")


async def auth_disable(context: SimpleOrJson) -> None:
    """Disable authentication, which gives every client full access. Users and roles are kept.

    Example:

    kvctl --user root auth disable
    """
    header = await context.client.auth.disable()
    context.show(response_json(header), "Authentication Disabled")


async def auth_status(context: SimpleOrJson) -> None:
    """Print whether authentication is enabled, and the auth revision. No credentials are required.

    Example:

    kvctl auth status -w json
    """
    status = await context.client.auth.status()
    context.show(
        response_json(status.header, enabled=status.enabled, authRevision=status.revision),
        f"Authentication Status: {str(status.enabled).lower()}",
        f"AuthRevision: {status.revision}",
    )


async def auth_workers(
    context: SimpleOrJson,
    kind: Annotated[str, typer.Argument(metavar="[readwrite]", help="The permission to require.")] = "",
) -> None:
    """Print the permission on a queue that its workers need and, for root, the users who may only read some queue.

    Workers need readwrite. Below feature level 12, read is enough until root gives the argument readwrite.

    Example:

    kvctl auth workers
    """
    if kind not in ("", "readwrite"):
        raise usage(f"auth workers: the permission must be readwrite, not {kind!r}")
    auth = context.client.auth
    if kind:
        access = await auth.set_access(workers_need_write=True)
    else:
        access = await auth.access()

    needed = "readwrite" if access.workers_need_write else "read"
    context.show({"workers": needed, "queue_readers": access.queue_readers}, f"Workers need {needed} on their queues")
    if access.queue_readers:
        names = ", ".join(map(escaped, access.queue_readers))
        say(f"These users may only read some queues, and need readwrite to run their workers: {names}")
