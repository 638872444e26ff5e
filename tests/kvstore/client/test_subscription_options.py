"""Invalid subscription options are rejected before anything is sent."""

from typing import Any

import pytest

from kvstore.client.durations import InvalidOption
from kvstore.client.topics.options import subscription_request


@pytest.mark.parametrize("name", [None, 7])
def test_subscription_name_must_be_text(name: Any) -> None:
    with pytest.raises(InvalidOption, match="must be text"):
        subscription_request(name, "", keep=True, topic="orders")
