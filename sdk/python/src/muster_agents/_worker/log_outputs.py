"""Finds out what a log handler writes.

The standard library's handlers write the text that their formatter returns. A handler with its own output code, or
with a wrapped stream, may still redact that text. Its output is known only if it arrives at a real stream.
"""

import io
import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

# The methods through which a record leaves a handler of the standard library.
_OUTPUT_METHODS = ("emit", "flush", "prepare", "enqueue", "makePickle", "mapLogRecord", "send")
_STANDARD_MODULES = ("logging", "logging.handlers")
_REAL_WRITES = (io.TextIOWrapper.write, io.StringIO.write)
# The attribute in which a watched object keeps the wrapper of its `emit` or `write` method.
_WRAPPER = "_muster_wrapper"


@dataclass
class Handling:
    """What one handler has done with a record."""

    emitted: logging.LogRecord | None = None
    formatted: str | None = None
    written: list[str] = field(default_factory=list)


# The keys are the ids of the handlers.
handlings: ContextVar[dict[int, Handling] | None] = ContextVar("muster_log_handlings", default=None)
_emitting: ContextVar[Handling | None] = ContextVar("muster_log_emitting", default=None)


def writes_formatted_text(handler: logging.Handler) -> bool:
    """Returns whether nothing can change the handler's text after its formatter has run."""
    for name in _OUTPUT_METHODS:
        method = getattr(type(handler), name, None)
        if method and getattr(method, "__globals__", {}).get("__name__") not in _STANDARD_MODULES:
            return False

    stream = getattr(handler, "stream", None)
    return not _is_replaced(handler, "emit") and (stream is None or _is_real_stream(stream))


def watch(handler: logging.Handler) -> None:
    """Makes the handler fill in its entry of `handlings`."""
    if _WRAPPER not in vars(handler):
        _watch_methods(handler)
    if writes_formatted_text(handler):
        return

    wrapped_streams = getattr(getattr(handler, "stream", None), "__dict__", {}).values()
    standard_streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    for stream in (*standard_streams, *vars(handler).values(), *wrapped_streams):
        if _is_real_stream(stream) and _WRAPPER not in vars(stream):
            _watch_stream(stream)


def _is_replaced(target: object, method: str) -> bool:
    """Returns whether the application has replaced a method of this one object."""
    return vars(target).get(method) is not vars(target).get(_WRAPPER)


def _is_real_stream(stream: object) -> bool:
    return getattr(type(stream), "write", None) in _REAL_WRITES and not _is_replaced(stream, "write")


def _watch_methods(handler: logging.Handler) -> None:
    """Wraps two methods of the handler object, so that the overrides of its class are watched too."""
    emit = handler.emit
    format_record = handler.format

    def handling() -> Handling:
        return (handlings.get() or {}).get(id(handler)) or Handling()

    def watched_emit(record: logging.LogRecord) -> None:
        with _collecting_writes(handling()):
            emit(record)
        handling().emitted = record

    def watched_format(record: logging.LogRecord) -> str:
        formatted = format_record(record)
        handling().formatted = formatted
        return formatted

    # If the application has replaced `emit`, the handler must still count as replaced afterwards.
    wrapper = None if _is_replaced(handler, "emit") else watched_emit
    vars(handler).update({"emit": watched_emit, "format": watched_format, _WRAPPER: wrapper})


@contextmanager
def _collecting_writes(handling: Handling) -> Iterator[None]:
    token = _emitting.set(handling)
    try:
        yield
    finally:
        _emitting.reset(token)


def _watch_stream(stream: Any) -> None:
    write: Callable[[str], int] = stream.write

    def watched_write(text: str) -> int:
        count = write(text)
        if handling := _emitting.get():
            handling.written.append(text)
        return count

    vars(stream).update({"write": watched_write, _WRAPPER: watched_write})
