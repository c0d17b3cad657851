"""Copies what a handler logs into its task's log, after the application's filters and formatters have run."""

import functools
import logging
from contextlib import suppress

from .._attempt.attempt import ExecutionContext, current_context
from .._shared.values import now_ms
from .log_views import WatchedRecord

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
    """Wraps the method through which every logger passes a record to its handlers.

    Adding a handler to the root logger would be simpler, but would bypass the filters of the other handlers. It
    would also disable `basicConfig` and the default handler.
    """
    call_handlers = logging.Logger.callHandlers

    def call_and_capture(logger: logging.Logger, record: logging.LogRecord) -> None:
        context = current_context.get()
        watched = None
        # Ignore the errors of capturing. The logging module reports a bad format string itself. If the event
        # loop is closed, there is no task log to write to.
        if context and str(record.name).partition(".")[0] not in _IGNORED_LOGGERS:
            with suppress(Exception):
                watched = WatchedRecord(logger, record)
        if not context or not watched:
            return call_handlers(logger, record)

        watched.observe(lambda: call_handlers(logger, record))
        with suppress(Exception):
            if (text := watched.text_to_store()) is not None:
                _add_to_task_log(context, record.levelno, text)

    logging.Logger.callHandlers = call_and_capture  # type: ignore[method-assign, assignment]


def _add_to_task_log(context: ExecutionContext, level_number: int, text: str) -> None:
    attempt = context.attempt
    level = next(name for lowest, name in _LEVELS if level_number >= lowest)

    # The line is attributed to the step that logged it, or to the nearest enclosing step that is still
    # running.
    def add() -> None:
        if not attempt.has_ended:
            attempt.replay.logs.add(attempt.replay.nearest_open(context.scope), level, text, now_ms())

    if attempt.is_own_thread():
        add()
    else:
        attempt.loop.call_soon_threadsafe(add)
