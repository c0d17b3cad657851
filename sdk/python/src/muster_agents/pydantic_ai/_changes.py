"""Tracks what a step changes in a pydantic-ai run, because a replay skips the step.

Changes to `deps`, to the metadata and to the application's capabilities (plugins) are recorded and restored. A
new tool cannot be recorded, so that change is only detected.
"""

import dataclasses
import enum
import hashlib
from collections import Counter
from collections.abc import Callable
from typing import Any

from pydantic_ai import AbstractToolset, FunctionToolset, RunContext
from pydantic_ai.capabilities.abstract import leaf_capabilities

from .._frameworks.context.changes import Root, Roots
from .._frameworks.context.steps import TrackedStep, variables_used_by
from .._shared import warnings
from .._shared.encoding import SCALARS, is_model
from ._steps import StepResult, Steps

_TOOLSET = "a toolset"
# Stands in for the digest of a value whose changes are recorded. An older release cannot restore those changes, and
# this digest makes its replay fail instead of losing them.
_RECORDED = "recorded"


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
        return _digest(names)

    def since(self, toolset_digest: str) -> StepResult:
        """Warns if the tools have changed, and returns the fields for the step's result."""
        needed = [
            change for change in self.tracked.changes if change["is_data"] and not change.get("is_optional")
        ]
        roots = {change["label"].partition(".")[0] for change in needed}
        changed = {f"`{root}`": _RECORDED for root in sorted(roots)}
        if (digest := self.toolset_digest()) != toolset_digest and not self.has_unrecorded_peer():
            self.steps.task._attempt.warn(warnings.run_state_changed(self.subject, _TOOLSET, self.advice))
            changed[_TOOLSET] = digest
        return {"changed": changed} if changed else {}

    def check_replay(self, recorded: StepResult) -> None:
        # Of changes to `deps` and the metadata, an older release recorded only a digest.
        values = {"`deps`": self.ctx.deps, "`metadata`": self.ctx.metadata}
        for what, digest in recorded.get("changed", {}).items():
            if digest == _RECORDED:
                continue
            present = self.toolset_digest() if what == _TOOLSET else _digest(values[what])
            if digest != present:
                self.steps.diverge(self._message_about(what))

    def _message_about(self, what: str) -> str:
        return f"{self.subject} changed {what}, and a replay would not repeat that change: {self.advice}"


def _digest(value: Any) -> str:
    return hashlib.sha256(_describe(value, set()).encode()).hexdigest()[:24]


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
