"""`kvctl role`. The output matches etcdctl's."""

from typing import TYPE_CHECKING, Annotated, cast

import typer

from kvstore.client.types import key_range, prefix_end
from kvstore.kvctl.arguments import FirstKey, FromKey, Prefix
from kvstore.kvctl.context import Context, NoFields, SimpleOrJson
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import base64_text, present, quote, write, write_fields, write_json, write_table
from kvstore.kvctl.printers import response_json, write_header_fields
from kvstore.kvctl.settings import WriteOut

if TYPE_CHECKING:
    from kvstore.client.auth import Kind, Names, Permission, Role

KINDS = ("read", "write", "readwrite")  # in the order of etcd's enum
_OPEN_END = b"\0"  # the end of a range that has no upper bound
RoleName = Annotated[str, typer.Argument(help="The role.")]


async def role_add(context: SimpleOrJson, name: RoleName) -> None:
    """Add a role. A new role has no permissions.

    Example:

    kvctl role add web
    """
    header = await context.client.auth.role_add(name)
    context.show(response_json(header), f"Role {name} created")


async def role_get(context: Context, name: RoleName) -> None:
    """Print a role's permissions.

    Example:

    kvctl role get web
    """
    write_role(context, await context.client.auth.role_get(name))


async def role_list(context: NoFields) -> None:
    """List all roles.

    Example:

    kvctl role list
    """
    write_names(context, "roles", await context.client.auth.role_list())


async def role_delete(context: SimpleOrJson, name: RoleName) -> None:
    """Delete a role, and revoke it from all users.

    Example:

    kvctl role delete web
    """
    header = await context.client.auth.role_delete(name)
    context.show(response_json(header), f"Role {name} deleted")


async def role_grant_permission(
    context: SimpleOrJson,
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
    header = await context.client.auth.role_grant_permission(
        role, cast("Kind", kind.lower()), key, range_end, prefix=prefix, from_key=from_key
    )
    context.show(response_json(header), f"Role {role} updated")


async def role_revoke_permission(
    context: SimpleOrJson,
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
    header = await context.client.auth.role_revoke_permission(role, key, range_end, prefix=prefix, from_key=from_key)
    what = f"range {range_text(first, end).decode(errors='surrogateescape')}" if end else f"key {key}"
    context.show(response_json(header), f"Permission of {what} is revoked from role {role}")


def write_names(context: Context, field: str, listing: Names) -> None:
    """Print user or role names, one per line. The table format is specific to kvctl."""
    document = response_json(listing.header, **{field: list(listing.names)})
    context.show_rows(document, [field.removesuffix("s").upper()], [[name] for name in listing.names])


def write_role(context: Context, role: Role) -> None:
    if context.is_json:
        write_json(response_json(role.header, perm=list(map(_permission_json, role.permissions))))
    elif context.write_out is WriteOut.FIELDS:
        write_header_fields(role.header)
        for permission in role.permissions:
            write(f'"PermType" :  {permission.kind.upper()}')
            write_fields(Key=permission.key, RangeEnd=permission.range_end)
    elif context.write_out is WriteOut.TABLE:
        write_permissions([role])
    else:
        write(f"Role {role.name}")
        for title, kind in (("KV Read:", "read"), ("KV Write:", "write")):
            write(title)
            for permission in role.permissions:
                if permission.kind in (kind, "readwrite"):
                    write(b"\t", range_text(permission.key, permission.range_end), _prefix_text(permission))


def _permission_json(permission: Permission) -> dict[str, object]:
    return present(
        permType=KINDS.index(permission.kind),
        key=base64_text(permission.key),
        range_end=base64_text(permission.range_end),
    )


def write_permissions(roles: list[Role]) -> None:
    """Print a table with one row per permission."""
    rows = [
        (role.name, permission.kind, quote(permission.key), quote(permission.range_end))
        for role in roles
        for permission in role.permissions
    ]
    write_table(("ROLE", "MAY", "KEY", "RANGE END"), rows)


def range_text(key: bytes, range_end: bytes) -> bytes:
    if not range_end:  # a single key
        return key
    if range_end == _OPEN_END:
        return b"[%s, <open ended>" % key
    return b"[%s, %s)" % (key, range_end)


def _prefix_text(permission: Permission) -> bytes:
    key = permission.key
    if key and permission.range_end == prefix_end(key):
        return b" (prefix %s)" % key
    return b""
