"""Tests the state folders: the file CURRENT names the folder in use, and all other state folders are removed."""

from pathlib import Path

import pytest

from kvstore.store.data.folders import FolderError, StateFolders


def found(path: Path) -> list[str]:
    return sorted(entry.name for entry in path.iterdir())


def test_a_new_directory_begins_with_state_0(tmp_path: Path) -> None:
    folders = StateFolders(tmp_path)
    assert folders.open_current() == tmp_path / "state-0"
    assert (tmp_path / "CURRENT").read_text() == "1 state-0\n"
    assert folders.installed_index == 0
    assert not folders.current.exists()  # the store creates the folder later


def test_legacy_state_folder_is_renamed_to_state_0(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "row").touch()
    assert StateFolders(tmp_path).open_current() == tmp_path / "state-0"
    assert found(tmp_path) == ["CURRENT", "state-0"]
    assert (tmp_path / "state-0" / "row").exists()


def test_rename_of_the_legacy_state_folder_is_finished_after_a_crash(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    (tmp_path / "CURRENT").write_text("1 state-0\n")
    assert StateFolders(tmp_path).open_current() == tmp_path / "state-0"
    assert found(tmp_path) == ["CURRENT", "state-0"]


def test_new_state_folder_is_used_only_once_the_current_file_names_it(tmp_path: Path) -> None:
    folders = StateFolders(tmp_path)
    folders.open_current().mkdir()
    folders.state(120).mkdir()
    again = StateFolders(tmp_path)
    assert again.open_current() == tmp_path / "state-0"
    folders.switch_to(120)
    assert (folders.current, folders.installed_index) == (tmp_path / "state-120", 120)
    again = StateFolders(tmp_path)
    assert again.open_current() == tmp_path / "state-120"
    assert again.installed_index == 120


def test_orphan_removal_deletes_only_leftovers_of_snapshots(tmp_path: Path) -> None:
    folders = StateFolders(tmp_path)
    folders.open_current().mkdir()
    folders.state(7).mkdir()
    folders.switch_to(7)
    kept = ["CURRENT", "LOCK", "log", "member.json", "state-12.part", "state-7", "state-backup", "states"]
    for name in (
        "log",
        "state-9",
        "state-12.part",
        "state-8.part",
        "snapshot-3",
        "snapshot-4.tmp",
        "state-backup",
        "states",
    ):
        (tmp_path / name).mkdir()
    for name in ("LOCK", "member.json", "CURRENT.new"):
        (tmp_path / name).touch()
    (tmp_path / "state-9" / "row").touch()
    folders.remove_orphans()
    assert found(tmp_path) == kept


@pytest.mark.parametrize("text", ["", "1", "1 state-", "1 state-007", "1 ../state-1", "1 log", "\0\0\0\0", "state-0"])
def test_corrupt_current_file_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "CURRENT").write_text(text)
    with pytest.raises(FolderError, match="is corrupt"):
        StateFolders(tmp_path).open_current()


def test_current_file_of_a_newer_format_is_refused(tmp_path: Path) -> None:
    (tmp_path / "CURRENT").write_text("2 state-0 and more\n")
    with pytest.raises(FolderError, match="has format 2, but this version supports 1"):
        StateFolders(tmp_path).open_current()


def test_state_folders_without_a_current_file_are_refused_and_kept(tmp_path: Path) -> None:
    """CURRENT is written before any state folder. If it is missing, it was deleted, and the right folder is unknown."""
    (tmp_path / "state-0").mkdir()
    (tmp_path / "state-31").mkdir()
    with pytest.raises(FolderError, match="has state-0, state-31 but no CURRENT"):
        StateFolders(tmp_path).open_current()
    assert found(tmp_path) == ["state-0", "state-31"]
