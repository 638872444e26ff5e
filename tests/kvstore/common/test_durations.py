"""Settings, token options and kvctl all parse durations the same way."""

from datetime import UTC, datetime, timedelta

import pytest

from kvstore.auth.settings import parse_auth_token
from kvstore.common.durations import parse_duration
from kvstore.kvctl.changes import parse_point
from kvstore.settings.config import resolve


@pytest.mark.parametrize(("text", "seconds"), [("90s", 90), ("1h30m", 5400), ("30d", 30 * 86400), ("2w1d", 15 * 86400)])
def test_every_duration_parser_accepts_every_unit(text, seconds):
    now = datetime(2026, 1, 1, tzinfo=UTC)
    assert resolve({"auto-compaction-retention": text}, {}).auto_compaction_retention == seconds
    assert parse_auth_token(f"jwt,sign-method=HS256,priv-key=key,ttl={text}").ttl == seconds
    assert parse_point(f"{text} ago", now) == now - timedelta(seconds=seconds)


@pytest.mark.parametrize("text", ["", "5", "h", "-1s", "1y", "1h30", "1,5h", "9" * 400 + "s"])
def test_a_malformed_duration_is_refused(text):
    with pytest.raises(ValueError, match="is not a duration such as"):
        parse_duration(text)
