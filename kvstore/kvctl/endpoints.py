"""Sends the same request to several endpoints concurrently, and returns the responses in endpoint order."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Annotated, TypeAlias, TypeVar

import typer

from kvstore.client.errors import ClientError, Unavailable
from kvstore.kvctl.failures import ExitCode, Failure, explain
from kvstore.kvctl.session import Session

if TYPE_CHECKING:
    from kvstore.client import Client


R = TypeVar("R")

Cluster: TypeAlias = Annotated[
    bool, typer.Option("--cluster", help="Use all members of the cluster instead of --endpoints.")
]


async def targets(session: Session, cluster: bool) -> tuple[str, ...]:
    if not cluster:
        return session.settings.endpoints
    async with session.client() as client:
        # Not linearizable, so that it works without a leader.
        found = await client.member_list(linearizable=False)
    return tuple(url for member in found.members for url in member.client_urls)


async def query_each(
    session: Session, urls: tuple[str, ...], request: Callable[["Client", str], Awaitable[R]]
) -> list[tuple[str, R | ClientError]]:
    async with session.client(urls) as client:

        async def call(url: str) -> R | ClientError:
            try:
                return await request(client, url)
            except ClientError as error:
                return error

        return list(zip(urls, await asyncio.gather(*map(call, urls)), strict=True))


async def raise_failures(session: Session, what: str, responses: list[tuple[str, R | ClientError]]) -> None:
    """If any endpoint failed, list the failures on stderr and raise Failure. `what` names the requested data."""
    failed = [(url, response) for url, response in responses if isinstance(response, ClientError)]
    for url, error in failed:
        print(f"Failed to get the {what} of endpoint {url} ({await session.reason(error, url)})", file=sys.stderr)
    for _, error in failed:
        if not isinstance(error, Unavailable):  # the member responded, but rejected the request
            raise explain(error)
    if failed:
        text = f"{len(failed)} of {len(responses)} endpoints did not respond; start them, or correct --endpoints"
        raise Failure(text, ExitCode.UNAVAILABLE)
