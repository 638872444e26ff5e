"""Corrupts a stopped member's files, and checks that a member refuses to start."""

from tests.support.cluster import Member


def assert_refused(member: Member, *texts: str) -> None:
    """Assert that the member exits with code 1 and that its last log line contains all of `texts`."""
    code = member.wait_exit()
    log = member.log()
    assert code == 1, log
    last = log.strip().splitlines()[-1]
    for text in texts:
        assert text in last, log
    assert "Traceback" not in log


def flip_bits_of_tables(member: Member) -> None:
    for table in member.data_dir.glob("state-*/*.sst"):
        content = bytearray(table.read_bytes())
        for at in range(0, len(content), 16):
            content[at] ^= 0xFF
        with table.open("r+b") as file:  # overwrite in place, since the member may have the file open
            file.write(content)
