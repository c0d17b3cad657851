"""Tells the developer when a replay relies on the order of steps that have the same name.

The library cannot compare arbitrary objects. If a loop over a set of those has another order in a replay, its
steps get each other's records. A loop with a fixed order looks the same and is correct. The notice therefore
goes only to the worker's log, once for each name.
"""

import logging

from .._replay.scope import Scope

log = logging.getLogger("muster_agents")

# A handler may build names from its input, so only this many are reported.
_LOGGED_NAMES_MAX = 100

_logged_names: set[str] = set()


def log_if_order_matters(task_id: str, scope: Scope) -> None:
    """Call this once when a step of the application has begun."""
    operation = scope.operation
    if operation.matching != "step" or not scope.matcher:
        return
    if scope.matcher.count_lookalike(operation.digest or "", operation.captured) < 2:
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
