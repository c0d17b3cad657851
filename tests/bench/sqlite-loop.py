"""Prints how many jobs a second are claimed and ended, with one durable commit for what all workers have to say."""

import sqlite3
import sys
import time

workers, count = map(int, sys.argv[2:])
database = sqlite3.connect(sys.argv[1])
database.executescript("""PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS jobs (id INTEGER PRIMARY KEY, state INTEGER NOT NULL);
    CREATE INDEX IF NOT EXISTS waiting ON jobs (id) WHERE state = 0""")
with database:
    database.executemany("INSERT INTO jobs (state) VALUES (0)", [()] * count)
CLAIM = "UPDATE jobs SET state = 1 WHERE id = (SELECT min(id) FROM jobs WHERE state = 0) RETURNING id"
began = time.perf_counter()
for _ in range(count // workers):
    with database:
        claimed = [database.execute(CLAIM).fetchone() for _ in range(workers)]
    with database:
        database.executemany("UPDATE jobs SET state = 2 WHERE id = ?", claimed)
print(count / (time.perf_counter() - began))
