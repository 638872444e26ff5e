"""The web UI shows dead letters whose history is pruned. That needs a member that retains none."""

from collections.abc import Iterator

import pytest

from kvstore.client import SyncClient
from tests.kvstore.ui.support import go, post
from tests.support.browser import PROGRAM, Browser
from tests.support.cluster import Member
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed")]


@pytest.fixture(scope="module")
def client(member: Member) -> Iterator[SyncClient]:
    with SyncClient(member.target) as client:
        client.set_history_retention(0)
        yield client


def test_a_dead_letter_shows_the_copy_of_its_message(browser: Browser, client: SyncClient, member: Member) -> None:
    client.publish("orders", "a cat")
    with client.consume("mail", topic="orders") as messages:
        message = next(iter(messages))
        messages.failed(message, "no such address", final=True)
    revision = client.put("other", "").header.revision
    client.compact(revision)
    wait_for(lambda: client.history_retention().first_revision == revision, "the pruning")
    assert "change" in post(member, "tasks/get", id=message.task)["status"]
    go(browser, "#/topics?name=mail")
    browser.wait_text("a cat", ".panel > .value")
