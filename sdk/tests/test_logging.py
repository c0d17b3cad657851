"""A task's log reveals no more than the application's own log handlers do."""

import contextlib
import copy
import io
import json
import logging
import queue
import unittest
from logging.handlers import MemoryHandler, QueueHandler, QueueListener

from muster_agents._worker.log_views import UNSEEN_OUTPUT, WatchedRecord

SECRET = "canary-4711"


def redact(text):
    return text.replace(SECRET, "***")


def redacting_filter(record):
    record.msg, record.args = redact(record.getMessage()), ()
    return True


class RedactingFormatter(logging.Formatter):
    def format(self, record):
        return redact(super().format(record))


class JsonFormatter(logging.Formatter):
    def format(self, record):
        return redact(json.dumps({"message": record.getMessage(), "card": getattr(record, "card", None)}))


class CopyingHandler(logging.StreamHandler):
    def emit(self, record):
        record = copy.copy(record)
        redacting_filter(record)
        super().emit(record)


class PrintingHandler(logging.Handler):
    def emit(self, record):
        print("12:00", redact(self.format(record)))


class SendingHandler(logging.Handler):
    def emit(self, record):
        self.sent = redact(self.format(record))


class RedactingStream:
    def __init__(self):
        self.inner = io.StringIO()

    def write(self, text):
        self.inner.write(redact(text))


def handler(*filters, formatter=None, level=logging.NOTSET):
    made = logging.StreamHandler(io.StringIO())
    made.setLevel(level)
    made.setFormatter(formatter or logging.Formatter("%(levelname)s %(message)s"))
    made.filters = list(filters)
    return made


def stored(*handlers, message=f"pay {SECRET} now", error=None, **extra):
    logger = logging.Logger("shop")
    logger.handlers = list(handlers)
    exc_info = error and (type(error), error, None)
    record = logger.makeRecord("shop", logging.INFO, "", 0, "%s", (message,), exc_info, extra=extra)
    watched = WatchedRecord(logger, record)
    watched.observe(lambda: logger.callHandlers(record))
    return watched.text_to_store()


class Redaction(unittest.TestCase):
    def test_a_line_that_nothing_changes_is_stored_without_its_decoration(self):
        for handlers in ([], [logging.NullHandler()], [handler()], [handler(level=logging.ERROR)]):
            self.assertEqual(stored(*handlers, message="hello"), "hello")

    def test_what_any_handler_removes_is_not_stored(self):
        for handlers in (
            [handler(redacting_filter)],
            [handler(), handler(redacting_filter)],
            [handler(redacting_filter, level=logging.ERROR)],
            [handler(formatter=RedactingFormatter()), handler()],
            [CopyingHandler(io.StringIO())],
            [MemoryHandler(10, target=handler(redacting_filter))],
        ):
            self.assertEqual(stored(*handlers), "pay *** now", handlers)

    def test_what_a_stream_or_the_output_code_of_a_handler_removes_is_not_stored(self):
        self.assertEqual(stored(logging.StreamHandler(RedactingStream()), handler()), "pay *** now")
        with contextlib.redirect_stdout(io.StringIO()):
            self.assertEqual(stored(PrintingHandler()), "12:00 pay *** now")
            self.assertEqual(stored(PrintingHandler(), message="hello"), "hello")

    def test_a_line_is_replaced_by_a_note_if_no_handler_s_output_can_be_seen(self):
        patched_stream = handler()
        write = patched_stream.stream.write
        patched_stream.stream.write = lambda text: write(redact(text))
        patched_emit = handler()
        patched_emit.emit = lambda record: None

        for unseen in (
            SendingHandler(),
            PrintingHandler(logging.ERROR),
            MemoryHandler(10, target=SendingHandler()),
            patched_stream,
            patched_emit,
        ):
            self.assertEqual(stored(unseen), UNSEEN_OUTPUT, unseen)
        self.assertEqual(stored(SendingHandler(), handler(redacting_filter)), "pay *** now")

    def test_a_formatter_redacts_tracebacks_and_extra_fields(self):
        text = stored(handler(formatter=RedactingFormatter()), message="failed", error=ValueError(SECRET))
        self.assertEqual(text, "failed\nValueError: ***")
        self.assertNotIn(SECRET, stored(handler(formatter=JsonFormatter()), card=SECRET))

    def test_handlers_that_remove_different_secrets_are_combined(self):
        class Other(logging.Formatter):
            def format(self, record):
                return super().format(record).replace("hunter2", "*")

        both = handler(formatter=RedactingFormatter()), handler(formatter=Other())
        self.assertEqual(stored(*both, message=f"{SECRET} and hunter2"), "*** and [redacted]")

    def test_a_rejected_line_is_withheld_unless_the_filter_only_routes_by_level(self):
        self.assertIsNone(stored(handler(), handler(lambda record: SECRET not in record.getMessage())))
        errors_only = handler(lambda record: record.levelno >= logging.ERROR)
        self.assertEqual(stored(handler(), errors_only, message="hello"), "hello")

    def test_the_filters_behind_a_queue_count_and_unknown_ones_withhold_the_line(self):
        records = queue.Queue()
        self.assertIsNone(stored(QueueHandler(records)))
        listener = QueueListener(records, handler(redacting_filter))
        listener.start()
        self.addCleanup(listener.stop)
        self.assertEqual(stored(QueueHandler(records)), "pay *** now")

    def test_a_filter_sees_each_record_once_and_the_handler_prints_as_before(self):
        seen = []
        counting = handler(lambda record: seen.append(record) or True)
        stored(counting, message="hello")
        self.assertEqual((len(seen), counting.stream.getvalue()), (1, "INFO hello\n"))
