"""Copies what a handler logs into its task's log. The application's own log handlers still receive every record."""

import functools
import logging
import traceback
from contextlib import suppress
from typing import Any

from .._attempt.attempt import ExecutionContext, current_context
from .._shared.values import now_ms

# The library itself uses these loggers, even while it runs in a handler's context.
_IGNORED_LOGGERS = ("muster_agents", "asyncio", "httpx", "httpcore", "websockets")
_LEVELS = (
    (logging.ERROR, "error"),
    (logging.WARNING, "warning"),
    (logging.INFO, "info"),
    (logging.NOTSET, "debug"),
)


@functools.cache
def capture_logging() -> None:
    """Installs a log record factory that sees every record.

    Adding a handler to the root logger would be simpler, but would disable `basicConfig` and the default
    handler.
    """
    make_record = logging.getLogRecordFactory()

    def make_and_capture(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        if (context := current_context.get()) and str(record.name).partition(".")[0] not in _IGNORED_LOGGERS:
            # Ignore errors here. The logging module reports a bad format string itself. If the event loop is
            # closed, there is no task log to write to.
            with suppress(Exception):
                _add_to_task_log(context, record)
        return record

    logging.setLogRecordFactory(make_and_capture)


def _add_to_task_log(context: ExecutionContext, record: logging.LogRecord) -> None:
    attempt = context.attempt
    level = next(name for lowest, name in _LEVELS if record.levelno >= lowest)
    trace = "".join(traceback.format_exception(*record.exc_info)) if record.exc_info else ""
    text = f"{record.getMessage()}\n{trace}".rstrip()

    # The line is attributed to the step that logged it, or to the nearest enclosing step that is still
    # running.
    def add() -> None:
        if not attempt.has_ended:
            attempt.replay.logs.add(attempt.replay.nearest_open(context.scope), level, text, now_ms())

    if attempt.is_own_thread():
        add()
    else:
        attempt.loop.call_soon_threadsafe(add)
