"""What a restore and `kvctl backup verify` make of a timeline whose cluster has ended."""

import re
import shutil
from pathlib import Path

import pytest

from kvstore.operations.backup.complete.identity import PREFIX, initialize
from kvstore.operations.backup.complete.timeline import Heartbeat, body_of, started_at
from tests.kvstore.operations.recovery.support import flip_byte, kvctl, put_shipped, restore, running, timelines

pytestmark = pytest.mark.usefixtures("quick")

SECOND = 10**9


@pytest.fixture(scope="module")
def restored(tmp_path_factory: pytest.TempPathFactory, quick: None) -> Path:
    """A folder with two timelines. The first has the keys a, b and c, and the second a, b, d and e."""
    path = tmp_path_factory.mktemp("restored")
    with running(path / "data", backup_dir=str(folder := path / "backups")) as client:
        for key in "abc":
            put_shipped(client, folder, key)
    with running(restore(path, folder, "--at=3").data_dir, backup_dir=str(folder)) as client:
        for key in "de":
            put_shipped(client, folder, key, 2)
    return folder


@pytest.fixture
def folder(restored: Path, tmp_path: Path) -> Path:
    return shutil.copytree(restored, tmp_path / "backups")


def test_later_heartbeat_in_the_folder_of_another_member_counts_only_beside_the_copy(
    folder: Path, tmp_path: Path
) -> None:
    old, new = timelines(folder)
    last = old.heartbeat()
    old.write_heartbeat(last._replace(time=last.time + 1))
    assert "went on running" in restore(tmp_path, folder).refusal()
    next(folder.glob(f"{PREFIX}*")).unlink()
    initialize(folder)
    assert restore(tmp_path, folder).keys() == list("abde")
    old.write_heartbeat(last._replace(time=started_at(new.name) + 1))
    assert "went on running" in restore(tmp_path, folder).refusal()


def test_heartbeat_is_outdated_once_an_earlier_release_has_shipped(folder: Path, tmp_path: Path) -> None:
    timeline = timelines(folder)[0]
    part = timeline.parts()[-1]
    options = (f"--at=@{part.time // SECOND + 20}", f"--timeline={timeline.name}")
    timeline.write_heartbeat(Heartbeat(part.time - 1, part.last - 1))
    assert "is complete only up to" in restore(tmp_path, folder, *options).refusal()
    with timeline.open_part(part) as (header, decoder):
        body = body_of(part, decoder)
    timeline.write_part(part, header._replace(has_heartbeats=False), body, None)
    done = restore(tmp_path, folder, *options)
    assert (done.keys(), "Warning: the log" in done.said) == (list("abc"), True)
    timeline.write_heartbeat(Heartbeat(part.time, part.last))  # this release has taken over again
    assert "is complete only up to" in restore(tmp_path, folder, *options).refusal()


@pytest.mark.parametrize("fault", ["stopped", "corrupt", "missing"])
def test_advice_of_a_refused_restore_stays_on_the_timeline_of_its_time(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    old, new = timelines(folder)
    *_, middle, last = [Path(old.bucket.url(part.name)) for part in old.parts()]
    monkeypatch.setattr("kvstore.operations.recovery.log_end.LOSS_SECONDS", 0)
    {"stopped": lambda: None, "corrupt": lambda: flip_byte(last, -20), "missing": middle.unlink}[fault]()
    said = restore(tmp_path, folder, f"--at=@{started_at(new.name) / SECOND - 0.001}").refusal()
    advice = re.findall("`(--from .*?)`", said)[0].split()
    assert "".join(restore(tmp_path, folder, *advice).keys()) == {"stopped": "abc", "corrupt": "ab"}.get(fault, "a")


def test_verify_deletes_the_corrupt_end_of_a_timeline_only_if_a_restore_has_left_it(
    folder: Path, tmp_path: Path
) -> None:
    old, new = [Path(one.bucket.url(one.parts()[-1].name)) for one in timelines(folder)]
    flip_byte(old, -20)
    verify = ("backup", "verify", str(folder))
    assert [kvctl(*verify, *options)[0] for options in ([], ["--delete-corrupt"], [])] == [1, 0, 0]
    assert (old.exists(), list(folder.glob("log/corrupt-*"))) == (False, [])
    assert restore(tmp_path, folder).keys() == list("abde")
    flip_byte(new, -20)
    assert (kvctl(*verify, "--delete-corrupt")[0], new.exists()) == (1, True)
