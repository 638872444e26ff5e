"""`kvctl user`. The output matches etcdctl's."""

import getpass
import sys
from typing import Annotated

import typer

from kvstore.kvctl.commands.access.role import RoleName, write_names, write_permissions, write_role
from kvstore.kvctl.context import NoFields, SimpleOrJson
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import write
from kvstore.kvctl.printers import response_json
from kvstore.kvctl.settings import WriteOut
from kvstore.settings.values import truth

UserName = Annotated[str, typer.Argument(help="The user.")]
Interactive = Annotated[
    str, typer.Option("--interactive", metavar="true|false", help="With false, read the password from stdin.")
]


async def user_add(
    context: SimpleOrJson,
    login: Annotated[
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
    name = login
    password = None
    if ":" in login and not no_password:
        name, password = login.split(":", 1)
    if not name:
        raise usage("a user needs a name; give NAME or NAME:PASSWORD")

    if password is None and not no_password:
        password = new_user_password or new_password(interactive)
    if password == "":
        raise usage("an empty password is not allowed; use --no-password for a user without one")
    header = await context.client.auth.user_add(name, password)
    context.show(response_json(header), f"User {name} created")


async def user_get(
    context: NoFields,
    name: UserName,
    detail: Annotated[bool, typer.Option("--detail", help="Also print the permissions of each role.")] = False,
) -> None:
    """Print a user's roles.

    Example:

    kvctl user get ann --detail
    """
    roles = await context.client.auth.user_get(name)
    is_table = context.write_out is WriteOut.TABLE
    if is_table and detail:
        write_permissions([await context.client.auth.role_get(role) for role in roles.names])
    elif is_table or context.is_json:
        write_names(context, "roles", roles)
    elif not detail:
        write(f"User: {name}\nRoles: {' '.join(roles.names)}")
    else:
        write(f"User: {name}")
        for role in roles.names:
            write()
            write_role(context, await context.client.auth.role_get(role))


async def user_list(context: NoFields) -> None:
    """List all users.

    Example:

    kvctl user list
    """
    write_names(context, "users", await context.client.auth.user_list())


async def user_delete(context: SimpleOrJson, name: UserName) -> None:
    """Delete a user. Clients that are authenticated as this user lose access immediately.

    Under a cluster key, the name cannot be added again until the key is replaced.

    Example:

    kvctl user delete ann
    """
    header = await context.client.auth.user_delete(name)
    context.show(response_json(header), f"User {name} deleted")


async def user_passwd(context: SimpleOrJson, name: UserName, interactive: Interactive = "true") -> None:
    """Change a user's password. Clients that use this user must authenticate again.

    Users who log in with their password may change it themselves.

    Example:

    kvctl user passwd ann
    """
    # Users who change their own password also send the current one.
    current = context.password if name == context.settings.user else ""
    password = new_password(interactive, "New password: " if current else "Password: ")
    if not password:
        raise usage("an empty password is not allowed")
    header = await context.client.auth.user_change_password(name, password, current_password=current)
    context.show(response_json(header), "Password updated")


async def user_grant_role(
    context: SimpleOrJson,
    name: UserName,
    role: Annotated[str, typer.Argument(help="The role. The root role has all permissions.")],
) -> None:
    """Grant a role to a user.

    Example:

    kvctl user grant-role ann web
    """
    header = await context.client.auth.user_grant_role(name, role)
    context.show(response_json(header), f"Role {role} is granted to user {name}")


async def user_revoke_role(context: SimpleOrJson, name: UserName, role: RoleName) -> None:
    """Revoke a role from a user.

    Example:

    kvctl user revoke-role ann web
    """
    header = await context.client.auth.user_revoke_role(name, role)
    context.show(response_json(header), f"Role {role} is revoked from user {name}")


def new_password(interactive: str, prompt: str = "Password: ") -> str:
    """Prompt for a password twice, or read it from stdin if `interactive` (the flag's text) is false."""
    if not truth(interactive, "--interactive"):
        return sys.stdin.readline().rstrip("\r\n")
    password = getpass.getpass(prompt)
    if password != getpass.getpass("Type the password again: "):
        raise usage("the two passwords differ; nothing was changed")
    return password
