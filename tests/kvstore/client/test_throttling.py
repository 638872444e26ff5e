"""A consumer that waits for long says why."""

from structlog.testing import capture_logs

from kvstore.client.errors import from_status
from kvstore.client.topics.throttling import retry_rate_limited
from kvstore.errors import rate_limited


async def test_a_long_wait_is_logged_ever_more_rarely_with_its_reason() -> None:
    refusals = [rate_limited("the topic is full", 1)] * 20

    async def call() -> None:
        if refusals:
            error = refusals.pop()
            raise from_status(error.code, error.message, mutation=True)

    with capture_logs() as logs:
        await retry_rate_limited(call)
    assert [(line["tries"], "the topic is full" in line["reason"]) for line in logs] == [(8, True), (16, True)]
