"""Makes Muster act as a durable execution engine for a pydantic-ai run.

pydantic-ai expects three things of such an engine, and this module does them. It gives the run an id that is
the same in every replay. It rejects plugins (*capabilities*) that cannot be replayed. It also records the
plugins' `@durable_operation` methods as steps.
"""

import json
import uuid
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from pydantic_ai import RunContext
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls, ModelFromCredentials
from pydantic_ai.capabilities.abstract import leaf_capabilities
from pydantic_ai.durable_exec import DurabilityEngineSpec, conversation_id_from_run_id
from pydantic_ai.durable_exec._capability_operation import (
    CapabilityMethodDeclaration,
    _declares_durable_operations,
    bind_declaration_body,
    collect_capability_operations,
    operation_capability,
)
from pydantic_ai.exceptions import UserError

from .._old_records.pydantic_ai import began_in_checkpoint
from .._replay.scope import Scope
from .._shared.values import Object
from ._calls import RecordedCall
from ._changes import ChangeDetector
from ._steps import Codec, Steps

# During a long wait, Muster cancels the handler and replays it later. This also cancels any background work
# of a capability (plugin). `_suspends_by_ending_run` tells pydantic-ai to expect that.
_ENGINE = DurabilityEngineSpec(
    engine_name="Muster",
    durable_unit_noun="step",
    durable_container_noun="handler",
    _suspends_by_ending_run=True,
)

# The number of agent runs that have begun in each handler or step. There is a separate count for each
# execution of the step and each run identity. The identity is a hash of the agent's name, memory name and
# prompt.
_run_counts: WeakKeyDictionary[Scope, Counter[tuple[int, str]]] = WeakKeyDictionary()


@dataclass
class RecordRun(AbstractCapability[Any]):
    steps: Steps

    def __post_init__(self) -> None:
        self._scope = self.steps.task._attempt.scope()
        counts = _run_counts.setdefault(self._scope, Counter())
        key = (self._scope.generation, self.steps.identity)
        counts[key] += 1
        name = json.dumps([self.steps.task.id, self._scope.key, self.steps.identity, counts[key]])
        self._run_id = str(uuid.uuid5(uuid.NAMESPACE_OID, name))

    def get_default_run_id(self) -> str:
        return self._run_id

    def get_default_conversation_id(self, run_id: str) -> str:
        return conversation_id_from_run_id(run_id)

    def _prepare_run_context(self, ctx: RunContext[Any]) -> None:
        """Checks the run's capabilities (plugins), and makes their `@durable_operation` methods run as steps.

        pydantic-ai calls this method before any hook. It later looks up each operation in
        `ctx._durable_operations`.
        """
        assert ctx.root_capability and ctx._durable_operations is not None
        for capability in leaf_capabilities(ctx.root_capability):
            operations = _operations_of(capability)
            for reason in _unsupported_reasons(capability, operations):
                self._refuse(f"the capability `{type(capability).__name__}`", reason)
            for name, operation in operations.items():
                if capability.id and not operation.model_request_hook:
                    ctx._durable_operations[capability.id, name] = partial(self._call, capability, operation)

    async def before_run(self, ctx: RunContext[Any]) -> None:
        if ctx._cancellation:
            self.steps.timeout.expire = ctx._cancellation.expire
        if ctx.workspace.attached and ctx.workspace.ref is None:
            advice = "create the workspace in a step, and pass its `WorkspaceRef` as `workspace`"
            self._refuse(
                "a new `workspace`", f"each replay would create another workspace. Instead, {advice}"
            )

    def _refuse(self, what: str, reason: str) -> None:
        if not (self.steps.has_old_records and began_in_checkpoint(self.steps.task._attempt.replay.records)):
            raise UserError(f"Muster cannot run {what}: {reason}")

    async def _call(
        self,
        capability: AbstractCapability[Any],
        operation: CapabilityMethodDeclaration,
        ctx: RunContext[Any],
        args: tuple[object, ...],
        kwargs: Object,
    ) -> Any:
        body = bind_declaration_body(operation, capability)
        if self.steps.task._attempt.scope() is not self._scope:
            # The enclosing step records the result.
            return await body(*args, **kwargs)
        codec = Codec(operation.result_type)

        def with_context(step_context: RunContext[Any] | None) -> tuple[list[object], Object]:
            return (
                [step_context if argument is ctx else argument for argument in args],
                {name: step_context if argument is ctx else argument for name, argument in kwargs.items()},
            )

        async def work(step_context: RunContext[Any]) -> str:
            positional, named = with_context(step_context)
            # The result is stored as text, because pydantic-ai would search other JSON for files.
            return json.dumps(codec.dump(await body(*positional, **named)))

        name = f"{capability.id} {operation.name}"
        changes = ChangeDetector(
            self.steps,
            ctx,
            f"the operation {name!r}",
            "return the new value, and apply it in the calling code",
            body,
        )
        text = await RecordedCall(changes, work).run(name, ctx.tool_call_id, *with_context(None))
        return codec.load(json.loads(text))


def _operations_of(capability: AbstractCapability[Any]) -> dict[str, CapabilityMethodDeclaration]:
    declaring = operation_capability(capability)
    # Skip `HandleDeferredToolCalls`. Its only durable operation is for handlers that take a token, and this
    # integration rejects such handlers anyway.
    if isinstance(declaring, HandleDeferredToolCalls) or not _declares_durable_operations(type(declaring)):
        return {}
    return collect_capability_operations(declaring)


def _unsupported_reasons(
    capability: AbstractCapability[Any], operations: dict[str, CapabilityMethodDeclaration]
) -> Iterator[str]:
    # Allow `ModelFromCredentials`, although pydantic-ai reports it as unsupported. Other engines must rebuild
    # the model for each request, but Muster's replay only needs the recorded response.
    if not isinstance(capability, ModelFromCredentials):
        reason = capability.durable_unsupported_reason(_ENGINE)
        if reason:
            yield reason

    if isinstance(capability, HandleDeferredToolCalls) and capability._takes_token(capability.handler):
        yield (
            "the function passed to HandleDeferredToolCalls takes a token parameter, which Muster does "
            "not support. Remove that parameter. To wait for a person, call `task.approve` or "
            "`task.ask` instead"
        )

    if operations and not capability.id:
        yield "this Pydantic AI capability needs an `id`. Set one, so that Muster can use it in step names"
    for name, operation in operations.items():
        if operation.model_request_hook:
            yield (
                f"the durable operation {name!r} takes a `ModelRequestContext` argument, which Muster cannot "
                "record for a replay. Change the operation to take plain data"
            )
