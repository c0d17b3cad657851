"""Copies what a handler logs into its task's log. The application's own log handlers still receive every
record.
"""

import functools
import logging
import traceback
from contextlib import suppress
from typing import Any

from .._attempt.attempt import Place, current_place
from .._shared.values import now_ms

# The library itself uses these loggers, even while it runs in a handler's context.
_IGNORED = ("muster_agents", "asyncio", "httpx", "httpcore", "websockets")
_LEVELS = (
    (logging.ERROR, "error"),
    (logging.WARNING, "warning"),
    (logging.INFO, "info"),
    (logging.NOTSET, "debug"),
)


@functools.cache
def capture_logging() -> None:
    """Installs a log record factory. A handler on the root logger would disable `basicConfig` and the default
    handler.
    """
    make = logging.getLogRecordFactory()

    def make_and_keep(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make(*args, **kwargs)
        if (place := current_place.get()) and str(record.name).partition(".")[0] not in _IGNORED:
            # The logging module reports a bad format string itself, and a closed loop has no task to log to.
            with suppress(Exception):
                _keep(place, record)
        return record

    logging.setLogRecordFactory(make_and_keep)


def _keep(place: Place, record: logging.LogRecord) -> None:
    attempt = place.attempt
    level = next(name for lowest, name in _LEVELS if record.levelno >= lowest)
    trace = "".join(traceback.format_exception(*record.exc_info)) if record.exc_info else ""
    text = f"{record.getMessage()}\n{trace}".rstrip()

    def add() -> None:
        if not attempt.has_ended:
            attempt.replay.logs.add(attempt.replay.nearest_open(place.scope), level, text, now_ms())

    if attempt.is_own_thread():
        add()
    else:
        attempt.loop.call_soon_threadsafe(add)
