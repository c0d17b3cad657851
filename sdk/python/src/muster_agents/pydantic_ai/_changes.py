"""Tracks what a step changes in a pydantic-ai run, because a replay skips the step.

Changes to the data in `deps` and in the metadata are recorded and restored. A change to a toolset or to one of the
application's capabilities (plugins) is only detected.
"""

import dataclasses
import hashlib
from collections.abc import Callable
from typing import Any

from pydantic_ai import AbstractToolset, FunctionToolset, RunContext
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.capabilities.abstract import leaf_capabilities

from .._frameworks.context.changes import Roots
from .._frameworks.context.steps import TrackedStep, reach_of
from .._old_records.pydantic_ai import unrepeated_change
from ._steps import StepResult, Steps

_TOOLSET = "a toolset"
_TOOL_HOOKS = [
    name for name in vars(AbstractCapability) if "_tool_execute" in name or "_tool_validate" in name
]


def _capabilities_of(ctx: RunContext[Any]) -> list[AbstractCapability[Any]]:
    """Leaves out those with a hook for tool calls, which may change its capability while another tool is running."""
    return [
        capability
        for capability in (leaf_capabilities(ctx.root_capability) if ctx.root_capability else ())
        if all(getattr(type(capability), name) is getattr(AbstractCapability, name) for name in _TOOL_HOOKS)
    ]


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
        attempt = self.steps.task._attempt
        captured = reach_of(attempt).captured_by(self.code, *_capabilities_of(self.ctx))
        roots = Roots({"deps": self.ctx.deps, "metadata": self.ctx.metadata}, captured)
        self.tracked = TrackedStep(attempt, self.subject, roots)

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
        """Returns the fields for the step's result, which say whether the tools have changed."""
        digest = self.toolset_digest()
        if digest == toolset_digest or self.has_unrecorded_peer():
            return {}
        return {"changed": {_TOOLSET: digest}}

    def check_replay(self, recorded: StepResult) -> None:
        changed = recorded.get("changed", {})
        if self.steps.has_old_records and (what := unrepeated_change(changed, self.ctx)):
            self.steps.diverge(self._message_about(what))
        if _TOOLSET in changed and changed[_TOOLSET] != self.toolset_digest():
            self.steps.diverge(self._message_about(_TOOLSET))

    def _message_about(self, what: str) -> str:
        return f"{self.subject} changed {what}, and a replay would not repeat that change: {self.advice}"
