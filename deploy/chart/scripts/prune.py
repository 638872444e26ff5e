"""Deletes old backups in the working directory, after the backup NEW has been verified. Arguments: NEW KEEP."""

import json
import os
import re
import shutil
import subprocess
import sys

RESERVE_BYTES = 64 << 20  # that kvctl leaves free
GROWTH = 1.5  # of the store until the next backup


def continues(newer, older):
    """A cluster that restarted empty has the same ID, but another timeline. Backups of version 0.2.0 name none."""
    return (
        newer["cluster_id"] == older["cluster_id"]
        and all(newer[counter] >= older[counter] for counter in ("term", "index", "revision"))
        and older.get("timeline", "") in ("", newer.get("timeline"))
    )


def of_same_cluster(backups, new):
    """Return the backup `new` and the earlier ones of its cluster, newest first."""
    found = []
    for one in sorted(backups, key=lambda one: one["file"], reverse=True):
        if not re.fullmatch(r"kvstore-[\dT-]+Z\.db", one["file"]) or not one.get("is_current"):
            continue
        if not found:
            found = [one] if one["file"] == new else []
        elif continues(found[-1], one):
            found.append(one)
        else:
            break
    return found


def expired(backups, new, keep, free):
    """Return the names of the files to delete, each with the reason."""
    own = of_same_cluster(backups, new)
    last_of_day = {}  # these stay, so that repeated jobs do not push out earlier days
    for one in own:
        last_of_day.setdefault(one["file"].partition("T")[0], one)
    daily = list(last_of_day.values())[:keep]
    doomed = {one["file"]: "it has expired" for one in own[keep:] if one not in daily}
    free += sum(one["size"] for one in own if one["file"] in doomed)
    # A job deletes nothing before it has succeeded, so this one must leave room for the next.
    for one in [one for one in own[::-1] if one not in daily] + daily[:1:-1]:
        if one["file"] not in doomed and free < GROWTH * own[0]["store_size"] + RESERVE_BYTES:
            doomed[one["file"]] = "the volume is too small for backup.keep; raise backup.size"
            free += one["size"]
    return doomed


if __name__ == "__main__":
    listing = json.loads(subprocess.check_output(["kvctl", "backup", "list", "-w", "json"]))
    listing = [one | {"file": os.path.basename(one["file"])} for one in listing]
    for name, reason in expired(listing, sys.argv[1], int(sys.argv[2]), shutil.disk_usage(".").free).items():
        print(f"Deleting {name}, because {reason}.")
        os.remove(name)
