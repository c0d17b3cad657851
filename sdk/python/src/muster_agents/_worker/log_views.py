"""Works out what the application's log handlers make of a record, so that a task's log reveals no more than they do.

A handler's filters may change or reject a record, and its formatter or its output code may change the text.
The result is called the handler's *view*. Filters can have state, as a rate limit has, so a handler is watched while it
handles the record instead of being asked a second time.
"""

import copy
import logging
import re
import threading
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from logging.handlers import MemoryHandler, QueueHandler, QueueListener

from .log_outputs import Handling, handlings, watch, writes_formatted_text

_WORD = re.compile(r"\w+")
UNSEEN_OUTPUT = (
    "[This line is not stored, because its log handlers may redact it where Muster cannot see. "
    "Add a standard handler with the same redaction in a filter or a formatter.]"
)


class _WithheldError(Exception):
    """The application may keep the record out of its log, so the task's log must not have it either."""


@dataclass
class _View:
    text: str
    # False if the handler may remove more, in code whose output cannot be seen.
    is_final: bool


class WatchedRecord:
    """A record that has passed its logger's filters, and is about to reach the handlers."""

    def __init__(self, logger: logging.Logger, record: logging.LogRecord) -> None:
        self._record = record
        self._original = _joined(_pieces_of(record))
        self._handlers = list(_handlers_of(logger))
        if logging.lastResort and not logger.hasHandlers():
            self._handlers = [logging.lastResort]
        self._handlings = {id(handler): Handling() for handler in self._handlers}
        for handler in self._handlers:
            watch(handler)

    def observe(self, call_handlers: Callable[[], None]) -> None:
        token = handlings.set(self._handlings)
        try:
            call_handlers()
        finally:
            handlings.reset(token)

    def text_to_store(self) -> str | None:
        """Returns the text without anything that a handler has removed, or None if a handler has withheld it."""
        try:
            views = [view for handler in self._handlers for view in self._views_of(handler)]
        except _WithheldError:
            return None
        if self._handlers and not views:
            return None
        if views and not any(view.is_final for view in views):
            return UNSEEN_OUTPUT

        changed = sorted((view.text for view in views if view.text != self._original), key=len)
        if not changed:
            return self._original

        # Each handler may have removed a different secret.
        words = set(_WORD.findall(self._original))
        removed = {word for word in words if any(word not in view for view in changed[1:])}
        return _WORD.sub(lambda word: "[redacted]" if word[0] in removed else word[0], changed[0])

    def _views_of(self, handler: logging.Handler) -> list[_View]:
        handling = self._handlings[id(handler)]
        if handling.emitted:
            return _views_after_filters(handler, handling.emitted, handling)
        # A task's log also has the lines below a handler's level, and these may contain the same secrets.
        if self._record.levelno < handler.level:
            return _predicted_views(handler, self._record)
        return _views_after_rejection(handler, self._record)


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger:
        yield from (handler for handler in logger.handlers if not isinstance(handler, logging.NullHandler))
        logger = logger.parent if logger.propagate else None


def _predicted_views(handler: logging.Handler, record: logging.LogRecord) -> list[_View]:
    """Returns the views of a handler that has not got the record, or gets it only later."""
    record = copy.copy(record)
    verdict: object = handler.filter(record)
    if not verdict:
        return _views_after_rejection(handler, record)
    # Since Python 3.12, a filter may return a replacement for the record.
    if isinstance(verdict, logging.LogRecord):
        record = verdict
    return _views_after_filters(handler, record, Handling())


def _views_after_rejection(handler: logging.Handler, record: logging.LogRecord) -> list[_View]:
    """A filter that also rejects an empty record only routes by logger or level, as between stdout and stderr."""
    empty = logging.LogRecord(record.name, record.levelno, "", 0, "", None, None)
    if handler.filter(empty):
        raise _WithheldError
    return []


def _views_after_filters(
    handler: logging.Handler, record: logging.LogRecord, handling: Handling
) -> list[_View]:
    if handling.written:
        return [_View(_without_decoration("".join(handling.written), record), is_final=True)]

    is_final = writes_formatted_text(handler)
    if is_final and isinstance(handler, MemoryHandler) and handler.target:
        return _predicted_views(handler.target, record)

    formatted = handling.formatted
    if formatted is None:
        formatted = handler.format(copy.copy(record))
    text = _without_decoration(formatted, record)

    if is_final and isinstance(handler, QueueHandler):
        receivers = _handlers_behind(handler)
        later_views = [view for receiver in receivers for view in _predicted_views(receiver, record)]
        return [_View(text, is_final=False), *later_views] if later_views else []
    return [_View(text, is_final)]


def _without_decoration(output: str, record: logging.LogRecord) -> str:
    """If a handler has only added something, such as the time, the bare text is enough."""
    pieces = _pieces_of(record)
    return _joined(pieces) if all(piece in output for piece in pieces) else output.rstrip()


def _handlers_behind(handler: QueueHandler) -> tuple[logging.Handler, ...]:
    """Finds the handlers that read a queue. A `QueueHandler` need not know its listener, but the thread does."""
    for thread in threading.enumerate():
        listener = getattr(getattr(thread, "_target", None), "__self__", None)
        if isinstance(listener, QueueListener) and listener.queue is handler.queue:
            return listener.handlers
    # Another process reads the queue, and its filters are unknown.
    raise _WithheldError


def _pieces_of(record: logging.LogRecord) -> list[str]:
    """Returns the message and the traceback. Like a formatter, this prefers the traceback in `exc_text`."""
    trace = record.exc_text or ""
    if record.exc_info and not trace:
        trace = "".join(traceback.format_exception(*record.exc_info))
    return [record.getMessage(), trace.rstrip()]


def _joined(pieces: list[str]) -> str:
    return "\n".join(pieces).rstrip()
