"""Passes an OpenTelemetry trace from a task's caller to its handler, if OpenTelemetry is installed.

The trace is sent in the task's metadata.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from .documents import TaskView

try:
    from opentelemetry import trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    _IS_INSTALLED = True
except ImportError:
    _IS_INSTALLED = False


def with_trace(metadata: Any) -> Any:
    carrier: dict[str, str] = {}
    if _IS_INSTALLED and isinstance(metadata, dict | None):
        TraceContextTextMapPropagator().inject(carrier)
    if not carrier:
        return metadata
    return carrier | (metadata or {})


def handler_span(task: TaskView) -> AbstractContextManager[object]:
    if not _IS_INSTALLED:
        return nullcontext()
    metadata = task["metadata"] if isinstance(task.get("metadata"), dict) else {}
    carrier = {name: value for name, value in metadata.items() if isinstance(value, str)}
    return trace.get_tracer("muster-agents").start_as_current_span(
        f"process {task['capability']}",
        TraceContextTextMapPropagator().extract(carrier),
        trace.SpanKind.CONSUMER,
        {"muster.task.id": task["id"]},
    )
