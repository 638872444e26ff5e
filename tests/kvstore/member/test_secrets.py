"""No output of a member shows a secret setting."""

from pathlib import Path
from urllib.request import urlopen

import pytest

from kvstore.common.redaction import redact_arguments, redact_urls
from kvstore.settings.config import resolve
from kvstore.settings.values import SettingsError
from tests.support.cluster import Cluster


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ("--join-token=hush --name=m1", "--join-token=REDACTED --name=m1"),
        ("-join-token hush --name m1", "-join-token REDACTED --name m1"),
        ("--db-password -hush --cert-file a.crt", "--db-password REDACTED --cert-file a.crt"),
        ("--backup-key-file=0123abcd", "--backup-key-file=REDACTED"),
        ("--backup-url=s3://id:hu@sh@bucket/a@b", "--backup-url=s3://REDACTED@bucket/a@b"),
        ("https://host/a?region=eu&X-Amz-Signature=hush&b=c", "https://host/a?region=eu&X-Amz-Signature=REDACTED&b=c"),
    ],
)
def test_only_the_secrets_of_a_command_line_are_redacted(given: str, shown: str) -> None:
    assert redact_arguments(given.split()) == shown.split()


def test_redacted_log_line_is_still_valid_json() -> None:
    line = '{"a": "http://host", "b": "root@here", "url": "s3://id:%s@bucket?token=%s"}'
    assert redact_urls(line % ("hush", "hush")) == (line % ("", "REDACTED")).replace("id:", "REDACTED")


def test_a_syntax_error_does_not_quote_the_file(tmp_path: Path) -> None:
    (tmp_path / "settings.yaml").write_text('join-token: "hush\n')
    with pytest.raises(SettingsError, match="line 1") as error:
        resolve({"config-file": str(tmp_path / "settings.yaml")}, {})
    assert "hush" not in str(error.value)


@pytest.mark.slow
def test_a_member_does_not_show_its_join_token(tmp_path: Path) -> None:
    cluster = Cluster(1, tmp_path, flags=["--join-token=hush-hush", "--log-level=debug"])
    [member] = cluster.members
    member.wrapper = ["env"]  # run a separate process, so that the member has its own command line
    with cluster, urlopen(f"{member.client_url}/debug/vars") as response:
        shown = response.read().decode()
    assert "--join-token=REDACTED" in shown
    assert "hush-hush" not in shown + member.log()
