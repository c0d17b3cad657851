"""Tells the developer when a replay relies on the order of steps that have the same name.

The library cannot compare arbitrary objects. If a loop over a set of those has another order in a replay, its
steps get each other's records. A loop with a fixed order looks the same and is correct. The notice therefore
goes only to the worker's log, once for each name.
"""

import functools
import logging
from typing import Any

from .._replay.record_matching import PARTIAL_PREFIX
from .._replay.scope import Scope

log = logging.getLogger("muster_agents")

# A handler may build names from its input, so only this many are reported.
_LOGGED_NAMES_MAX = 100

_logged_names: set[str] = set()


def _has_incomparable_default(call: functools.partial[Any], scope: Scope) -> bool:
    """Returns whether the function uses a keyword-only default that neither its digest nor its captures cover.

    Marking such a digest as partial would keep the step from matching the records of parked tasks.
    """
    defaults = getattr(call.func, "__kwdefaults__", None) or ()
    captured = scope.operation.captured or ()
    return any(name not in call.keywords and name not in captured for name in defaults)


def log_if_order_matters(task_id: str, scope: Scope, call: functools.partial[Any]) -> None:
    """Call this once when a step of the application has begun."""
    operation = scope.operation
    if operation.matching != "step" or not scope.matcher:
        return
    digest = operation.digest or ""
    if not digest.startswith(PARTIAL_PREFIX) and not _has_incomparable_default(call, scope):
        return
    if scope.matcher.count_lookalike(digest, operation.captured) < 2:
        return
    if operation.label in _logged_names or len(_logged_names) >= _LOGGED_NAMES_MAX:
        return

    _logged_names.add(operation.label)
    log.warning(
        "task %s: A replay has matched the steps named %r to their records by position, because no ids or "
        "comparable values tell them apart. If their order can change between runs, as in a loop over a set, "
        "they get each other's results. Give each step an id. This is logged only once.",
        task_id,
        operation.label,
    )
