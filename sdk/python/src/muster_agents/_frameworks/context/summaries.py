"""Notices changes to a few kinds of library objects that cannot be pickled, but that a handler depends on.

A *summary* is a number that changes when the object does. Reading it does no I/O.
"""

import asyncio
import functools
import queue
import re
import sys
import threading
from typing import Any
from weakref import WeakKeyDictionary

_EVENTS = (asyncio.Event, threading.Event)
_QUEUES = (asyncio.Queue, queue.Queue, queue.SimpleQueue)
_SESSIONS = ("sqlalchemy.orm.session.Session", "sqlalchemy.ext.asyncio.session.AsyncSession")
# The class is named instead of imported, because Python can be built without SQLite.
_SQLITE_CONNECTION = "sqlite3.Connection"
_WRITING_SQL = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\b", re.IGNORECASE)

# For each SQLAlchemy session, how often its open transaction has written to the database.
_write_counts: WeakKeyDictionary[Any, int] = WeakKeyDictionary()


@functools.lru_cache(maxsize=1024)
def has_summary(cls: type) -> bool:
    return _inherits_from(cls, *_SESSIONS, _SQLITE_CONNECTION) or issubclass(cls, _EVENTS) or cls in _QUEUES


def _inherits_from(cls: type, *names: str) -> bool:
    return any(f"{base.__module__}.{base.__name__}" in names for base in cls.__mro__)


def summary_of(value: Any) -> int | None:
    """Returns None if the object cannot be read at the moment, because another thread is changing it."""
    if isinstance(value, _EVENTS):
        return int(value.is_set())
    if isinstance(value, _QUEUES):
        return value.qsize()
    if _inherits_from(type(value), _SQLITE_CONNECTION):
        return _sqlite_summary(value)
    try:
        return _uncommitted_changes(getattr(value, "sync_session", value))
    except RuntimeError:
        return None


def _sqlite_summary(connection: Any) -> int:
    """Returns 0 if nothing is uncommitted. Otherwise, the number grows with each changed row."""
    try:
        return int(connection.total_changes) if connection.in_transaction else 0
    except sys.modules["sqlite3"].ProgrammingError:
        # The connection is closed.
        return 0


def _uncommitted_changes(session: Any) -> int:
    if session not in _write_counts:
        _write_counts[session] = 0
        # A session forgets the changes that it has flushed, as it does before each query.
        event = sys.modules["sqlalchemy.event"]
        event.listen(session, "after_flush", _count_flush)
        event.listen(session, "do_orm_execute", _count_statement)
        event.listen(session, "after_transaction_end", _forget_writes)

    pending = [frozenset(map(id, rows)) for rows in (session.new, session.dirty, session.deleted)]
    return hash((_write_counts[session], *pending))


def _count_flush(session: Any, _flush: Any) -> None:
    _write_counts[session] += 1


def _count_statement(execution: Any) -> None:
    raw_sql = getattr(execution.statement, "text", None)
    is_raw_write = isinstance(raw_sql, str) and _WRITING_SQL.match(raw_sql)
    if execution.is_insert or execution.is_update or execution.is_delete or is_raw_write:
        _write_counts[execution.session] += 1


def _forget_writes(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        _write_counts[session] = 0
