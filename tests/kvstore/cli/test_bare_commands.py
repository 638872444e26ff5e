"""A command without arguments does its work, or says what it needs."""

import pytest

from kvstore.cli import client_commands, commands
from kvstore.embedded import Member
from kvstore.kvctl.main import GROUPS, SUBCOMMANDS
from tests.kvstore.kvctl.processes import run

# These run for long or until they are stopped, and have tests of their own.
LONG_RUNNING = {"serve", "local", "check perf", "check datascale", "history follow"}


@pytest.mark.parametrize("app", [commands.app, client_commands.app], ids=["server", "client"])
def test_kvstore_lists_its_commands(app, capsys):
    with pytest.raises(SystemExit, match="2"):
        app(args=[])
    assert "worker" in capsys.readouterr().err


@pytest.mark.long
def test_each_command_of_kvstore_prints_something():
    names = {command.name or command.callback.__name__ for command in commands.app.registered_commands}
    for name in names - LONG_RUNNING:
        outcome = run("kvstore", name)
        assert outcome.error if outcome.code else outcome.out, name


@pytest.mark.long
@pytest.mark.timeout(600)
def test_each_command_of_kvctl_succeeds_or_says_why_not(tmp_path):
    with Member() as member:
        for path in sorted({"", *GROUPS, *SUBCOMMANDS} - LONG_RUNNING):
            outcome = run("kvctl", *path.split(), KVCTL_ENDPOINTS=member.address, HOME=str(tmp_path))
            assert outcome.code == 0 or "Error: " in outcome.error or "Usage: " in outcome.error, path
