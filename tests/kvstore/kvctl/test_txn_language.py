"""`kvctl txn` parses compares and operations in etcdctl's syntax."""

import os

import pytest

from kvstore.client import txn
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.txn_language import compare, operation, parse, stdin_lines, unquote, words


def test_blank_lines_separate_compares_success_and_failure_operations() -> None:
    text = 'value("a") = "1"\n\nput a 2\nget a\n\ndel a --prefix --prev-kv'
    when, then, otherwise = parse(text.splitlines())
    assert when == [txn.value("a").equals("1")]
    assert then == [txn.put("a", "2"), txn.get("a")]
    assert otherwise == [txn.delete("a", prefix=True, prev_kv=True)]
    assert parse([]) == ([], [], [])


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('val("k") != "x y"', txn.value("k").not_equals("x y")),
        ('ver("k") > "3"', txn.version("k").greater(3)),
        ('create("k") < "4"', txn.create_revision("k").less(4)),
        ('m("\\x00\\"") = "5"', txn.mod_revision(b'\0"').equals(5)),
        ('lease("k") = "1f"', txn.lease("k").equals(31)),
    ],
)
def test_each_kind_of_compare_is_parsed(line: str, expected: object) -> None:
    assert compare(line) == expected


@pytest.mark.parametrize(
    "line", ["garbage", 'value("a") > 3', 'mod("a") > "x"', 'nope("a") = "1"', 'value("a") >= "1"']
)
def test_malformed_compare_is_rejected(line: str) -> None:
    with pytest.raises(Failure, match="malformed comparison"):
        compare(line)


@pytest.mark.parametrize(
    "line", ["foo k", "get", "get k --bogus", "get k --limit x", 'put k "open', "get k --sort-by z"]
)
def test_malformed_operation_is_rejected(line: str) -> None:
    with pytest.raises(Failure, match="invalid txn request"):
        operation(line)


def test_quoted_words_and_escape_sequences_are_parsed() -> None:
    assert words('put "a\\tb" \'c "d"\' plain') == ["put", "a\tb", 'c "d"', "plain"]
    assert unquote(r'"\x41\u20ac\U0001F600\101\\\""') == 'A€😀A\\"'.encode()
    with pytest.raises(Failure, match="not an escape"):
        unquote(r'"\q"')


def test_input_after_the_third_part_is_refused() -> None:
    assert parse(["", "put a 1", "", "", "", " "])[1] == [txn.put("a", "1")]
    with pytest.raises(Failure, match="put a 3"):
        parse(['value("a") = "1"', "", "", "put a 2", "", "put a 3"])


@pytest.mark.parametrize("rest", ["", "put b 2\n"])
def test_a_pipe_that_stays_open_is_read_without_waiting(rest: str, monkeypatch: pytest.MonkeyPatch) -> None:
    reading, writing = os.pipe()
    with open(reading) as stdin, open(writing, "w") as pipe:
        print(f"\nput a 1\n\n\n{rest}", end="", file=pipe, flush=True)
        monkeypatch.setattr("sys.stdin", stdin)
        assert "".join(stdin_lines(prompt=False)) == f"\nput a 1\n\n\n{rest}"
        assert os.get_blocking(reading)
