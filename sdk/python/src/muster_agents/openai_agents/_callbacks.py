"""Wraps the guardrails and hooks of the OpenAI Agents SDK, so that each call is recorded as a step."""

import copy
import functools
from collections.abc import Callable
from typing import Any, TypeVar

from agents import Agent
from agents.lifecycle import AgentHooksBase, RunHooksBase

from .._frameworks.context.members import Members, data_members
from .._frameworks.context.snapshot import Snapshot
from .._shared.errors import library_fatal
from ._steps import Steps, as_json, call_maybe_async, is_recordable

Guardrail = TypeVar("Guardrail")

# The name of a guardrail's step begins with this.
_GUARDRAIL_PREFIX = "guardrail "


def is_inside_guardrail(steps: Steps) -> bool:
    return any(
        scope.operation.label.startswith(_GUARDRAIL_PREFIX) for scope in steps.task._attempt.scope().path
    )


def recorded_guardrails(steps: Steps, guardrails: list[Guardrail] | None) -> list[Guardrail]:
    """Wraps each guardrail so that it runs as a step.

    A guardrail often asks a model. Without a recorded result, it could reach a different decision in a
    replay.
    """
    return [_recorded_guardrail(steps, guardrail, index) for index, guardrail in enumerate(guardrails or [])]


def _recorded_guardrail(steps: Steps, original: Any, index: int) -> Any:
    async def check(*args: Any) -> Any:
        verdict = copy.copy(await call_maybe_async(original.guardrail_function, *args))
        if not is_recordable(verdict.output_info):
            verdict.output_info = as_json(verdict.output_info)
        return verdict

    def id_of(first: Any, *_: Any) -> object:
        return index, _call_id(getattr(first, "context", None))

    guardrail = copy.copy(original)
    guardrail.name = original.get_name()
    guardrail.guardrail_function = steps.callback(
        _GUARDRAIL_PREFIX + guardrail.name, check, id_of, code=original.guardrail_function
    )
    if hasattr(guardrail, "run_in_parallel"):
        # If an input guardrail ran in parallel, the model could stream its answer before the guardrail trips.
        guardrail.run_in_parallel = False
    return guardrail


def recorded_hooks(steps: Steps, original: Any) -> Any:
    """Returns a copy of the hooks. In the copy, each method that the application has overridden runs as a
    step.
    """
    if not isinstance(original, RunHooksBase | AgentHooksBase) or steps.began_in_checkpoint:
        return original

    is_run_hooks = isinstance(original, RunHooksBase)
    base: type = RunHooksBase if is_run_hooks else AgentHooksBase
    hooks = copy.copy(original)
    for name, default in vars(base).items():
        if not name.startswith("on_"):
            continue
        method = getattr(original, name)
        if getattr(method, "__func__", None) is not default:
            label = f"{'run' if is_run_hooks else 'agent'} hook {name}"
            call = functools.partial(_call_hook, label, method)
            vars(hooks)[name] = steps.callback(label, call, _call_id, code=method)
    return hooks


async def _call_hook(label: str, hook: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    before = Snapshot(_members_outside_hooks)
    arguments = [argument for argument in (*args, *kwargs.values()) if isinstance(argument, Agent | list)]
    before.add(arguments, is_context=True)
    await call_maybe_async(hook, *args, **kwargs)
    if before.take_edits():
        raise library_fatal(
            f"the {label} changed one of its arguments (an agent or a list). A replay skips hooks, so "
            "the change would be lost. To vary tools, use `is_enabled`. To vary instructions, pass a "
            "function as `instructions`. To edit the model's input, use `call_model_input_filter`"
        )


def _members_outside_hooks(value: Any) -> Members | None:
    """Leaves out an agent's hooks, because a hooks object may update its own fields."""
    return None if isinstance(value, RunHooksBase | AgentHooksBase) else data_members(value)


def _call_id(context: Any, *_: Any, **__: Any) -> str | None:
    return getattr(context, "tool_call_id", None)
