"""On a terminal, kvctl's own lists are tables. Scripts and etcdctl's subcommands get the same as anywhere else."""

import os
import sys
import termios
from pathlib import Path
from subprocess import Popen

import pytest

from kvstore.kvctl import tables
from kvstore.kvctl.context import Context
from kvstore.kvctl.settings import resolve
from tests.kvstore.kvctl import in_process
from tests.kvstore.kvctl.processes import BIN, environment

app = in_process.app  # a fixture
kvctl = in_process.kvctl  # a fixture

CLEAR = "\x1b[2J"
FIRST_TITLES = {
    "history": "REVISION",
    "history log": "REVISION",
    "history state": "KEY",
    "history erasures": "NUMBER",
    "topic list": "TOPIC",
    "topic limit": "TOPIC",
    "stream read accounts/7": "NUMBER",
    "subscription list": "NAME",
    "subscription dead-letters mail": "ID",
    "task list": "ID",
    "task queue": "QUEUE",
    "task schedule": "SCHEDULE",
    "quota list": "PREFIX",
    "backup list": "FILE",
    "backup status": "MEMBER",
    "check": "MEMBER",
    "peers": "ID",
}


@pytest.fixture
def terminal(monkeypatch):
    """Return a function that makes stdout pass for a terminal."""

    def attach(columns=200):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setenv("COLUMNS", str(columns))

    return attach


@pytest.fixture
def session(tmp_path):
    return Context(resolve({}, {"XDG_CONFIG_HOME": str(tmp_path)}))


async def test_own_lists_are_tables_only_on_a_terminal(app, kvctl, terminal, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    await app.client.put(f"key{CLEAR}", CLEAR)
    await app.client.publish("orders", CLEAR, key=CLEAR, headers={"type": CLEAR})
    async with app.client.consume("mail", topic="orders") as messages:
        await messages.failed(await anext(aiter(messages)), CLEAR, final=True)
    for command in (
        f"stream append accounts/7 {CLEAR}",
        "topic limit orders --max-messages=9",
        "task schedule nightly report --every=24h",
        f"quota set --prefix=key{CLEAR}",
        "backup create complete.db",
    ):
        assert (await kvctl(*command.split())).code == 0, command
    piped = {command: await kvctl(*command.split()) for command in FIRST_TITLES}

    terminal()
    for command, title in FIRST_TITLES.items():
        shown = await kvctl(*command.split())
        assert (shown.code, shown.out.split()[0]) == (piped[command].code, title), command
        assert len(shown.out.splitlines()) > len(piped[command].out.splitlines()), command
        assert "\x1b" not in shown.out, command
        assert (await kvctl(*command.split(), "-w", "simple")).out == piped[command].out, command
        assert (await kvctl(*command.split(), "-w", "table")).out.startswith("+--"), command
    assert (await kvctl("time")).out.splitlines()[1].split() == ["ID", "NAME", "SKEW"]


async def test_subcommands_of_etcdctl_print_the_same_on_a_terminal(app, kvctl, terminal):
    await app.client.put("color", "green")
    await app.client.auth.role_add("readers")
    commands = ("get color", "member list", "endpoint hashkv", "role list", "user list", "alarm list", "lease list")
    piped = [await kvctl(*command.split()) for command in commands]
    terminal()
    assert [await kvctl(*command.split()) for command in commands] == piped


async def test_format_from_the_environment_wins_on_a_terminal(app, kvctl, terminal, monkeypatch):
    await app.client.put("color", "green")
    terminal()
    monkeypatch.setenv("KVCTL_WRITE_OUT", "simple")
    assert (await kvctl("history", "state")).out == "color\tgreen\n"


def test_cell_that_does_not_fit_goes_below_its_row(session, terminal, capfd):
    terminal(columns=24)
    rows = [("名前", "", "short", "a note"), ("a\tb", "", "much too long to fit in", "")]
    tables.show_table(session, ("KEY", "EMPTY", "VALUE", "LONG TITLE OF A NOTE"), rows)
    assert capfd.readouterr().out.splitlines() == [
        "KEY   VALUE",
        "名前  short",
        "    LONG TITLE OF A NOTE: a note",
        "a\\tb",
        "    VALUE: much too long to fit in",
    ]


def test_long_list_is_printed_in_blocks_and_up_to_an_error(session, terminal, capfd, monkeypatch):
    terminal()
    monkeypatch.setattr(tables, "BLOCK_ROWS", 2)

    def rows():
        yield from ([1], [2], [3])
        assert capfd.readouterr().out == "N\n1\n2\n\n"
        raise ConnectionError

    with pytest.raises(ConnectionError):
        tables.show_table(session, ["N"], rows())
    assert capfd.readouterr().out == "N\n3\n"


@pytest.mark.slow
def test_heading_without_rows_is_printed_only_after_a_success(session, terminal, capfd):
    terminal()
    with pytest.raises(ConnectionError), tables.open_table(session, ["N"]):
        raise ConnectionError
    assert capfd.readouterr().out == ""
    tables.show_table(session, ["N"], [])
    assert capfd.readouterr().out == "N\n"


def test_table_has_the_width_of_a_real_terminal(tmp_path: Path) -> None:
    name = "n" * 50
    (tmp_path / f"{name}.db").write_bytes(b"not a backup")
    variables = environment(HOME=str(tmp_path))
    del variables["COLUMNS"]

    def headings(columns: int) -> list[bytes]:
        ours, theirs = os.openpty()
        termios.tcsetwinsize(theirs, (24, columns))
        with open(ours, "rb") as screen, open(theirs, "wb") as terminal:
            with Popen([BIN / "kvctl", "backup", "list"], stdout=terminal, cwd=tmp_path, env=variables) as process:
                assert process.wait() == 0
            return screen.readline().split()

    assert b"NOTE" in headings(400)
    assert b"NOTE" not in headings(60)
