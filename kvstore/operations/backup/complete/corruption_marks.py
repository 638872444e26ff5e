"""Tells the members which files a verification has found corrupt, by leaving a small *mark* file for each.

The mark of the file "log/A/base/7.db" is "log/corrupt-log_A_base_7.db". So the marks of a folder's files all begin with
the name that the folder's own mark would have.

A deep verification reads every row, and so finds corruption that a plain one misses. Only another deep verification may
remove its marks. The two kinds of marks differ in size, so that a listing tells them apart.
"""

from typing import Final

from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.file_checker import FileChecker
from kvstore.operations.backup.complete.timeline import FOLDER, corruption_mark

_PLAIN_MARK: Final = b""
_DEEP_MARK: Final = b"deep"


def update_marks(root: Bucket, folder: str, paths: list[str], checker: FileChecker) -> None:
    """Mark the corrupt files of a folder, and remove its outdated marks. `paths` are all files in the folder."""
    path_by_mark = {corruption_mark(path): path for path in paths}
    folder_prefix = corruption_mark(folder)
    existing_sizes = {mark: size for mark, size in root.list(FOLDER) if mark.startswith(folder_prefix)}

    content = _DEEP_MARK if checker.is_deep else _PLAIN_MARK
    for mark, path in path_by_mark.items():
        if path in checker.corrupt and mark not in existing_sizes:
            root.put(mark, content)

    for mark, size in existing_sizes.items():
        is_file_gone = mark not in path_by_mark
        if is_file_gone or _refutes_mark(checker, path_by_mark[mark], size):
            root.delete(mark)


def _refutes_mark(checker: FileChecker, path: str, mark_size: int) -> bool:
    """Whether this verification has shown that a marked file is intact."""
    is_deep_mark = mark_size != len(_PLAIN_MARK)
    has_read_all_rows = checker.is_deep and not checker.has_lacked_key
    if is_deep_mark and not has_read_all_rows:
        return False
    return checker.is_intact(path)
