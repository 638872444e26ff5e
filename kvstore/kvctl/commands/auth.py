"""`kvctl auth`, `kvctl user` and `kvctl role`. The output matches etcdctl's."""

import getpass
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, cast

import typer

from kvstore.client.errors import ClientError, PreconditionFailed
from kvstore.client.types import key_range, prefix_end
from kvstore.errors import ROLE_EXISTS, ROOT_ROLE_NOT_EXIST
from kvstore.kvctl.arguments import FirstKey, FromKey, Prefix
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import (
    base64_text,
    escaped,
    present,
    quote,
    say,
    write,
    write_fields,
    write_json,
    write_table,
)
from kvstore.kvctl.printers import header_fields, response_json
from kvstore.kvctl.session import NoFields, Session, SimpleOrJson
from kvstore.kvctl.settings import WriteOut
from kvstore.settings.values import truth

if TYPE_CHECKING:
    from kvstore.client.auth import Access, Kind, Names, Permission, Role


KINDS = ("read", "write", "readwrite")  # in the order of etcd's enum

UserName = Annotated[str, typer.Argument(help="The user.")]
RoleName = Annotated[str, typer.Argument(help="The role.")]
Interactive = Annotated[
    str, typer.Option("--interactive", metavar="true|false", help="With false, read the password from stdin.")
]

_OPEN_END = b"\0"


async def auth_enable(session: SimpleOrJson) -> None:
    """Enable authentication, so that every request requires a user.

    The user root must exist, and is granted the root role if necessary.

    Example:

    kvctl user add root

    kvctl auth enable
    """
    client = session.client
    await warn_of_readers(session)  # afterwards, this client may have no user
    try:
        header = await client.auth.enable()
    except PreconditionFailed as error:
        if error.message != ROOT_ROLE_NOT_EXIST.message:
            raise
        try:
            await client.auth.role_add("root")
        except PreconditionFailed as exists:
            if exists.message != ROLE_EXISTS.message:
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
    if status.enabled:
        await warn_of_readers(session)


async def auth_workers(
    session: SimpleOrJson,
    kind: Annotated[str, typer.Argument(metavar="[read|readwrite]", help="The permission to require.")] = "",
) -> None:
    """Print or set the permission on a queue that a worker needs to take and complete its tasks.

    With read, the default, a read-only user can destroy work. Setting it requires root and feature level 7.

    Example:

    kvctl auth workers readwrite
    """
    if kind not in ("", "read", "readwrite"):
        raise usage(f"auth workers: the permission must be read or readwrite, not {kind!r}")
    auth = session.client.auth
    access = await (auth.set_access(workers_need_write=kind == "readwrite") if kind else auth.access())
    needed = "readwrite" if access.workers_need_write else "read"
    session.show({"workers": needed, "queue_readers": access.queue_readers}, f"Workers need {needed} on their queues")
    if access.queue_readers and access.workers_need_write:
        say(f"These users may only read some queues, and cannot run their workers: {_readers(access)}")
    _warn(access)


async def warn_of_readers(session: Session) -> None:
    with suppress(ClientError):  # etcd and older members have no such setting, and `auth status` needs no user
        _warn(await session.client.auth.access())


def _warn(access: "Access") -> None:
    if access.queue_readers and not access.workers_need_write:
        say(
            f"warning: these users can take and complete the tasks of queues that they may only read: "
            f"{_readers(access)}. Grant readwrite to the real workers, and run `kvctl auth workers readwrite`."
        )


def _readers(access: "Access") -> str:
    return ", ".join(map(escaped, access.queue_readers))


async def user_add(
    session: SimpleOrJson,
    wanted: Annotated[
        str,
        typer.Argument(
            metavar="NAME[:PASSWORD]", help="User name and password. kvctl prompts for the password if it is omitted."
        ),
    ],
    no_password: Annotated[
        bool,
        typer.Option(
            "--no-password",
            help="Create a user without a password, for a certificate or an OIDC token. NAME may have colons.",
        ),
    ] = False,
    new_user_password: Annotated[str, typer.Option(help="The password, instead of prompting for it.")] = "",
    interactive: Interactive = "true",
) -> None:
    """Add a user.

    Example:

    kvctl user add ann

    kvctl user add ann --interactive=false < password.txt
    """
    name, colon, given = (wanted, "", "") if no_password else wanted.partition(":")
    if not name:
        raise usage("a user needs a name; give NAME or NAME:PASSWORD")
    password = None if no_password else given if colon else new_user_password or new_password(interactive)
    if password == "":
        raise usage("an empty password is not allowed; use --no-password for a user without one")
    header = await session.client.auth.user_add(name, password)
    session.show(response_json(header), f"User {name} created")


async def user_get(
    session: NoFields,
    name: UserName,
    detail: Annotated[bool, typer.Option("--detail", help="Also print the permissions of each role.")] = False,
) -> None:
    """Print a user's roles.

    Example:

    kvctl user get ann --detail
    """
    found = await session.client.auth.user_get(name)
    if session.is_json or (session.write_out is WriteOut.TABLE and not detail):
        write_names(session, "roles", found)
    elif session.write_out is WriteOut.TABLE:
        write_permissions([await session.client.auth.role_get(role) for role in found.names])
    elif not detail:
        write(f"User: {name}\nRoles: {' '.join(found.names)}")
    else:
        write(f"User: {name}")
        for role in found.names:
            write()
            write_role(session, await session.client.auth.role_get(role))


async def user_list(session: NoFields) -> None:
    """List all users.

    Example:

    kvctl user list
    """
    write_names(session, "users", await session.client.auth.user_list())


async def user_delete(session: SimpleOrJson, name: UserName) -> None:
    """Delete a user. Clients that are authenticated as this user lose access immediately.

    Example:

    kvctl user delete ann
    """
    header = await session.client.auth.user_delete(name)
    session.show(response_json(header), f"User {name} deleted")


async def user_passwd(session: SimpleOrJson, name: UserName, interactive: Interactive = "true") -> None:
    """Change a user's password. Clients that use this user must authenticate again.

    Users who log in with their password may change it themselves.

    Example:

    kvctl user passwd ann
    """
    current = session.password if name == session.settings.user else ""
    password = new_password(interactive, "New password: " if current else "Password: ")
    if not password:
        raise usage("an empty password is not allowed")
    header = await session.client.auth.user_change_password(name, password, current_password=current)
    session.show(response_json(header), "Password updated")


async def user_grant_role(
    session: SimpleOrJson,
    name: UserName,
    role: Annotated[str, typer.Argument(help="The role. The root role has all permissions.")],
) -> None:
    """Grant a role to a user.

    Example:

    kvctl user grant-role ann web
    """
    header = await session.client.auth.user_grant_role(name, role)
    session.show(response_json(header), f"Role {role} is granted to user {name}")
    await warn_of_readers(session)


async def user_revoke_role(session: SimpleOrJson, name: UserName, role: RoleName) -> None:
    """Revoke a role from a user.

    Example:

    kvctl user revoke-role ann web
    """
    header = await session.client.auth.user_revoke_role(name, role)
    session.show(response_json(header), f"Role {role} is revoked from user {name}")


async def role_add(session: SimpleOrJson, name: RoleName) -> None:
    """Add a role. A new role has no permissions.

    Example:

    kvctl role add web
    """
    header = await session.client.auth.role_add(name)
    session.show(response_json(header), f"Role {name} created")


async def role_get(session: Session, name: RoleName) -> None:
    """Print a role's permissions.

    Example:

    kvctl role get web
    """
    write_role(session, await session.client.auth.role_get(name))


async def role_list(session: NoFields) -> None:
    """List all roles.

    Example:

    kvctl role list
    """
    write_names(session, "roles", await session.client.auth.role_list())


async def role_delete(session: SimpleOrJson, name: RoleName) -> None:
    """Delete a role, and revoke it from all users.

    Example:

    kvctl role delete web
    """
    header = await session.client.auth.role_delete(name)
    session.show(response_json(header), f"Role {name} deleted")


async def role_grant_permission(
    session: SimpleOrJson,
    role: RoleName,
    kind: Annotated[str, typer.Argument(help="The permission: read, write or readwrite.")],
    key: FirstKey,
    range_end: Annotated[str | None, typer.Argument(help="The end of the range, which is not included.")] = None,
    prefix: Prefix = False,
    from_key: FromKey = False,
) -> None:
    """Grant a role permission to read or write keys, replacing any permission for the same key or range.

    Example:

    kvctl role grant-permission web readwrite web/ --prefix
    """
    if kind.lower() not in KINDS:
        raise usage(f"{kind}: no such permission; must be one of {', '.join(KINDS)}")
    header = await session.client.auth.role_grant_permission(
        role, cast("Kind", kind.lower()), key, range_end, prefix=prefix, from_key=from_key
    )
    session.show(response_json(header), f"Role {role} updated")
    await warn_of_readers(session)


async def role_revoke_permission(
    session: SimpleOrJson,
    role: RoleName,
    key: Annotated[str, typer.Argument(help="The key, or the first key of the range.")],
    range_end: Annotated[str | None, typer.Argument(help="The end of the range.")] = None,
    prefix: Prefix = False,
    from_key: FromKey = False,
) -> None:
    """Revoke a permission from a role. Specify the key or range exactly as it was granted.

    Example:

    kvctl role revoke-permission web web/ --prefix
    """
    first, end = key_range(key, range_end, prefix, from_key)
    header = await session.client.auth.role_revoke_permission(role, key, range_end, prefix=prefix, from_key=from_key)
    what = f"range {range_text(first, end).decode(errors='surrogateescape')}" if end else f"key {key}"
    session.show(response_json(header), f"Permission of {what} is revoked from role {role}")


def write_names(session: Session, field: str, found: "Names") -> None:
    """Print user or role names, one per line. The table format is specific to kvctl."""
    document = response_json(found.header, **{field: list(found.names)})
    session.show_rows(document, [field.removesuffix("s").upper()], [[name] for name in found.names])


def write_role(session: Session, role: "Role") -> None:
    if session.is_json:
        perm = [
            present(permType=KINDS.index(one.kind), key=base64_text(one.key), range_end=base64_text(one.range_end))
            for one in role.permissions
        ]
        write_json(response_json(role.header, perm=perm))
    elif session.write_out is WriteOut.FIELDS:
        header_fields(role.header)
        for one in role.permissions:
            write(f'"PermType" :  {one.kind.upper()}')
            write_fields(Key=one.key, RangeEnd=one.range_end)
    elif session.write_out is WriteOut.TABLE:
        write_permissions([role])
    else:
        write(f"Role {role.name}")
        for title, kind in (("KV Read:", "read"), ("KV Write:", "write")):
            write(title)
            for one in role.permissions:
                if one.kind in (kind, "readwrite"):
                    write(b"\t", range_text(one.key, one.range_end), _prefix_text(one))


def write_permissions(roles: list["Role"]) -> None:
    """Print a table with one row per permission."""
    rows = [(role.name, one.kind, quote(one.key), quote(one.range_end)) for role in roles for one in role.permissions]
    write_table(("ROLE", "MAY", "KEY", "RANGE END"), rows)


def range_text(key: bytes, range_end: bytes) -> bytes:
    if not range_end:
        return key
    return b"[" + key + b", " + (b"<open ended>" if range_end == _OPEN_END else range_end + b")")


def _prefix_text(permission: "Permission") -> bytes:
    key = permission.key
    return b" (prefix " + key + b")" if key and permission.range_end == prefix_end(key) else b""


def new_password(interactive: str, prompt: str = "Password: ") -> str:
    """Prompt for a password twice, or read it from stdin if `interactive` (the flag's text) is false."""
    if not truth(interactive, "--interactive"):
        return sys.stdin.readline().rstrip("\r\n")
    password = getpass.getpass(prompt)
    if password != getpass.getpass("Type the password again: "):
        raise usage("the two passwords differ; nothing was changed")
    return password
