"""Detects when a step changes a pydantic-ai run's `deps`, metadata or tools.

A replay skips the step, so the change would be lost.
"""

import dataclasses
import enum
import hashlib
from typing import Any

from pydantic_ai import AbstractToolset, FunctionToolset, RunContext

from .._shared import warnings
from .._shared.encoding import SCALARS, is_model
from ._steps import StepResult, Steps


@dataclasses.dataclass
class ChangeDetector:
    steps: Steps
    ctx: RunContext[Any]
    # These texts go into error messages. `subject` names what the step runs, such as a tool. `advice` says
    # how to avoid the change.
    subject: str
    advice: str

    def digests(self) -> dict[str, str]:
        names: list[str] = []

        def add_names(toolset: AbstractToolset[Any]) -> None:
            if isinstance(toolset, FunctionToolset):
                names.extend(toolset.tools)

        if self.ctx.tool_manager:
            self.ctx.tool_manager.toolset.apply(add_names)
        watched = {"`deps`": self.ctx.deps, "`metadata`": self.ctx.metadata, "a toolset": names}
        return {
            what: hashlib.sha256(_describe(value, set()).encode()).hexdigest()[:24]
            for what, value in watched.items()
        }

    def since(self, before: dict[str, str]) -> StepResult:
        """Warns of each change since `before`, and returns the fields for the step's result."""
        changed = {what: digest for what, digest in self.digests().items() if digest != before[what]}
        for what in changed:
            self.steps.task._attempt.warn(warnings.run_state_changed(self.subject, what, self.advice))
        return {"changed": changed} if changed else {}

    def check_replay(self, recorded: StepResult) -> None:
        for what, digest in recorded.get("changed", {}).items():
            if digest != self.digests()[what]:
                self.steps.diverge(self._message_about(what))

    def _message_about(self, what: str) -> str:
        return f"{self.subject} changed {what}, and a replay would not repeat that change: {self.advice}"


def _describe(value: Any, ancestors: set[int]) -> str:
    """Describes plain data, dataclasses and models for hashing. Other objects, such as clients, are ignored."""
    if value is None or isinstance(value, (str, bytes, bytearray, int, float, enum.Enum, *SCALARS)):
        return ascii(value)
    if id(value) in ancestors:
        return "?"

    ancestors = ancestors | {id(value)}
    if isinstance(value, list | tuple):
        return f"[{','.join(_describe(item, ancestors) for item in value)}]"
    # The order of a set varies from process to process.
    if isinstance(value, set | frozenset):
        return f"{{{','.join(sorted(_describe(item, ancestors) for item in value))}}}"
    if isinstance(value, dict):
        items = (
            f"{_describe(key, ancestors)}:{_describe(item, ancestors)}" for key, item in list(value.items())
        )
        return f"{{{','.join(sorted(items))}}}"
    if is_model(type(value)):
        return _describe(vars(value) | (value.model_extra or {}), ancestors)
    if dataclasses.is_dataclass(type(value)):
        return _describe(
            {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}, ancestors
        )
    return "?"
