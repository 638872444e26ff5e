"""Sends the same request to several endpoints concurrently, and returns the responses in endpoint order."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, Final, TypeAlias

import typer

from kvstore.client.errors import ClientError, Unavailable
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import ExitCode, Failure, explain

if TYPE_CHECKING:
    from kvstore.client import Client


Cluster: TypeAlias = Annotated[
    bool, typer.Option("--cluster", help="Use all members of the cluster instead of --endpoints.")
]


UNPUBLISHED: Final = "it has not published a client URL, so it has never started or never reached a quorum"


async def targets(context: Context, cluster: bool) -> tuple[str, ...]:
    """Return the endpoints to query. Members without a client URL cannot be queried, and are named on stderr."""
    urls, unpublished = await all_targets(context, cluster)
    for member in unpublished:
        print(f"Skipping {member}: {UNPUBLISHED}", file=sys.stderr)
    return urls


async def all_targets(context: Context, cluster: bool) -> tuple[tuple[str, ...], list[str]]:
    """Return the endpoints to query, and a description of each member that has no client URL."""
    if not cluster:
        return context.settings.endpoints, []
    # The request is not linearizable, so that it also works without a leader.
    members = (await context.client.member_list(linearizable=False)).members
    urls: list[str] = []
    unpublished = []
    for member in members:
        urls += member.client_urls
        if not member.client_urls:
            unpublished.append(f"member {member.id:x} ({' '.join(member.peer_urls)})")
    return tuple(urls), unpublished


async def query_each[R](
    context: Context, urls: tuple[str, ...], request: Callable[[Client, str], Awaitable[R]]
) -> list[tuple[str, R | ClientError]]:
    """Send the request to all URLs concurrently, and return each URL with its response or its error."""
    async with context.new_client(urls) as client:

        async def call(url: str) -> R | ClientError:
            try:
                return await request(client, url)
            except ClientError as error:
                return error

        responses = await asyncio.gather(*map(call, urls))
    return list(zip(urls, responses, strict=True))


async def raise_failures[R](context: Context, what: str, responses: list[tuple[str, R | ClientError]]) -> None:
    """If any endpoint failed, list the failures on stderr and raise Failure. `what` names the requested data."""
    failed = [(url, response) for url, response in responses if isinstance(response, ClientError)]
    for url, error in failed:
        reason = await context.reason(error, url)
        print(f"Failed to get the {what} of endpoint {url} ({reason})", file=sys.stderr)
    for _, error in failed:
        if not isinstance(error, Unavailable):  # the member responded, but rejected the request
            raise explain(error)
    if failed:
        text = f"{len(failed)} of {len(responses)} endpoints did not respond; start them, or correct --endpoints"
        raise Failure(text, ExitCode.UNAVAILABLE)
