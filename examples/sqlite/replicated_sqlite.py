"""A replicated SQLite database on `raft` alone, with an SQL shell.

python replicated_sqlite.py DIRECTORY ADDRESS [PEER...] [--join ADDRESS]
"""

import argparse
import functools
import hashlib
import itertools
import sqlite3
import sys
from contextlib import closing

from raft import RaftError, State, SyncMember

# These functions would return something different on each member. Pass their values as parameters instead.
UNREPEATABLE = {
    *("random", "randomblob", "changes", "total_changes", "last_insert_rowid", "sqlite_version", "sqlite_source_id"),
    *("date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff"),
    *("current_date", "current_time", "current_timestamp"),
}
# These statements reach beyond the replicated database, or would end the command's transaction.
FORBIDDEN = {sqlite3.SQLITE_ATTACH, sqlite3.SQLITE_PRAGMA, sqlite3.SQLITE_TRANSACTION, sqlite3.SQLITE_SAVEPOINT}
# These pragmas are harmless. SQLite runs the first three itself, for full-text tables, R*Trees and ALTER TABLE.
PRAGMAS = {
    *("page_size", "data_version", "quick_check", "user_version", "defer_foreign_keys", "foreign_key_check"),
    *("table_info", "table_xinfo", "index_list", "index_info", "index_xinfo", "foreign_key_list"),
}
STEPS_MAX = 10_000_000  # an endless query would stall every member, again after each restart


class Database(State):
    """An in-memory database. A command is a list of [sql, parameters] pairs, which form one transaction."""

    def __init__(self):
        # SyncMember uses the connection from its own thread. Cached statements would keep their step counts.
        self.db = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False, cached_statements=0)
        self.db.executescript("PRAGMA foreign_keys = ON; PRAGMA user_version = 1")  # an empty file has no dump
        self.db.text_factory = lambda text: text.decode(errors="replace")
        for name in UNREPEATABLE:
            self.db.create_function(name, -1, None)  # calling it fails, also in a default value or a trigger

    def apply(self, statements):
        self.db.execute("BEGIN")
        with self.db:  # commits, or rolls back after an exception, so that a command is atomic
            return [self.query(sql, parameters) for sql, parameters in statements]

    def select(self, sql, parameters=()):
        self.db.execute("PRAGMA query_only = ON")
        try:
            return self.query(sql, parameters)
        finally:
            self.db.execute("PRAGMA query_only = OFF")

    def query(self, sql, parameters):
        self.db.set_authorizer(authorize)
        # Count the calls, since a full-text table keeps statements of its own, whose steps add up from query to query.
        calls = itertools.count(1)
        self.db.set_progress_handler(lambda: next(calls) >= 1000, STEPS_MAX // 1000)
        try:
            with closing(self.db.execute(sql, parameters)) as rows:
                return [[value.hex() if isinstance(value, bytes) else value for value in row] for row in rows]
        finally:
            self.db.set_authorizer(None)
            self.db.set_progress_handler(None, 0)

    def dump(self):
        return self.db.serialize()

    def restore(self, dump):
        self.db.deserialize(dump)

    def digest(self):
        return functools.partial(hash_content, self.dump())  # the member calls this in a thread


def hash_content(dump):
    """Hash the rows and the schema, because equal databases may have different pages."""
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.deserialize(dump)
        copy.text_factory = lambda text: text.decode(errors="replace")
        # Some virtual tables cannot be listed. Their content is in ordinary tables.
        copy.executescript("""PRAGMA writable_schema = ON; DELETE FROM sqlite_master WHERE sql LIKE 'CREATE VIRTUAL %';
            PRAGMA writable_schema = RESET""")
        digest = hashlib.sha256()
        for number, line in enumerate(copy.iterdump()):
            digest.update(b"\n" * (number > 0) + line.encode())
        return digest.digest()


def authorize(action, first, second, database, trigger):
    if action == sqlite3.SQLITE_PRAGMA and first.lower() in PRAGMAS and database != "temp":
        return sqlite3.SQLITE_OK
    is_temporary = database == "temp" and action == sqlite3.SQLITE_INSERT  # a dump lacks temporary tables
    is_local = action == sqlite3.SQLITE_READ and first.lower() == "pragma_data_version"  # it differs between members
    return sqlite3.SQLITE_DENY if action in FORBIDDEN or is_temporary or is_local else sqlite3.SQLITE_OK


def main():
    parser = argparse.ArgumentParser(description="A replicated SQLite database. It reads one statement per line.")
    parser.add_argument("directory")
    parser.add_argument("address")
    parser.add_argument("peers", nargs="*")
    parser.add_argument("--join")
    with SyncMember(Database(), **vars(parser.parse_args())) as member:
        for sql in filter(None, map(str.strip, sys.stdin)):
            try:
                if sql.lower().startswith("select"):
                    rows = member.read(lambda database, sql=sql: database.select(sql))
                else:
                    [rows] = member.execute([[sql, []]])
                print(*rows, "ok", sep="\n", flush=True)
            except (sqlite3.Error, RaftError, TypeError) as error:
                print(f"error: {error}", flush=True)


if __name__ == "__main__":
    main()
