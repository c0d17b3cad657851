"""Tracks what a step changes in a pydantic-ai run, because a replay skips the step.

Changes to `deps`, to the metadata and to the application's capabilities (plugins) are recorded and restored. A
new tool cannot be recorded, so that change is only detected.
"""

import dataclasses
import hashlib
from collections import Counter
from collections.abc import Callable
from typing import Any

from pydantic_ai import AbstractToolset, FunctionToolset, RunContext
from pydantic_ai.capabilities.abstract import leaf_capabilities

from .._frameworks.context.changes import Root, Roots
from .._frameworks.context.steps import TrackedStep, variables_used_by
from .._old_records.pydantic_ai import unrepeated_change
from .._shared import warnings
from ._steps import StepResult, Steps

_TOOLSET = "a toolset"


def roots_of(ctx: RunContext[Any]) -> Roots:
    roots = {"deps": Root(ctx.deps, "fail"), "metadata": Root(ctx.metadata, "fail")}
    counts: Counter[str] = Counter()
    for capability in leaf_capabilities(ctx.root_capability) if ctx.root_capability else ():
        cls = type(capability)
        if cls.__module__.partition(".")[0] not in ("pydantic_ai", "muster_agents"):
            counts[cls.__name__] += 1
            roots[f"{cls.__name__} {counts[cls.__name__]}"] = Root(capability, "warn")
    return roots


@dataclasses.dataclass
class ChangeDetector:
    steps: Steps
    ctx: RunContext[Any]
    # These texts go into error messages. `subject` names what the step runs, such as a tool. `advice` says
    # how to avoid the change.
    subject: str
    advice: str
    # The function that the step runs, or an object that contains it.
    code: Any = None
    # Returns whether a tool that is not a step has run at the same time, and may have changed the toolsets.
    has_unrecorded_peer: Callable[[], bool] = lambda: False

    def __post_init__(self) -> None:
        roots = {**roots_of(self.ctx), **variables_used_by(self.code)}
        self.tracked = TrackedStep(self.steps.task._attempt, self.subject, roots)

    def toolset_digest(self) -> str:
        names: list[str] = []

        def add_names(toolset: AbstractToolset[Any]) -> None:
            if isinstance(toolset, FunctionToolset):
                names.extend(toolset.tools)

        if self.ctx.tool_manager:
            self.ctx.tool_manager.toolset.apply(add_names)
        description = f"[{','.join(map(ascii, names))}]"
        return hashlib.sha256(description.encode()).hexdigest()[:24]

    def since(self, toolset_digest: str) -> StepResult:
        """Warns if the tools have changed, and returns the fields for the step's result."""
        digest = self.toolset_digest()
        if digest == toolset_digest or self.has_unrecorded_peer():
            return {}
        self.steps.task._attempt.warn(warnings.run_state_changed(self.subject, _TOOLSET, self.advice))
        return {"changed": {_TOOLSET: digest}}

    def check_replay(self, recorded: StepResult) -> None:
        changed = recorded.get("changed", {})
        if self.steps.has_old_records and (what := unrepeated_change(changed, self.ctx)):
            self.steps.diverge(self._message_about(what))
        if _TOOLSET in changed and changed[_TOOLSET] != self.toolset_digest():
            self.steps.diverge(self._message_about(_TOOLSET))

    def _message_about(self, what: str) -> str:
        return f"{self.subject} changed {what}, and a replay would not repeat that change: {self.advice}"
