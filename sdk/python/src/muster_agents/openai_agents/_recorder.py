"""Makes an OpenAI Agents SDK run replayable.

`Recorder` copies the run's agents, and wraps their models, tools and callbacks. Each call then runs as a step
of the task, so that a replay gets the recorded result instead of repeating the call.
"""

import copy
import dataclasses
import weakref
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Any

from agents import (
    Agent,
    FunctionTool,
    Handoff,
    InputGuardrail,
    Model,
    OpenAIResponsesModel,
    RunConfig,
    RunContextWrapper,
    RunResult,
    Tool,
    ToolApprovalItem,
)
from agents.run import AgentRunner, get_default_agent_runner, set_default_agent_runner
from agents.tool_context import ToolContext

from .._frameworks.approvals import ask_approval, denial_message
from .._frameworks.model_usage import current_meter
from .._frameworks.steering import SteeringOption
from .._frameworks.uncounted_runs import note_uncounted_run
from .._old_records.openai_agents import began_as_one_step
from .._shared.errors import library_fatal
from .._shared.values import Object
from .._worker.task import Respondent
from ._callbacks import recorded_guardrails, recorded_hooks
from ._model import RecordedModel, RecordedProvider
from ._one_step import ONE_STEP_OPTIONS, as_one_step
from ._steering import Steering
from ._steps import Steps, as_json, call_maybe_async
from ._tools import Tools
from ._unsupported import STORE_OPTIONS, handoff_target
from ._usage import MeteringHooks
from ._view import View, arguments_of

# When an agent is used as a tool, this is the recorder of the run that calls the tool. It is set only while
# the inner agent's run is being started.
_calling_recorder: ContextVar["Recorder | None"] = ContextVar("muster_calling_recorder", default=None)


@contextmanager
def _called_by(recorder: "Recorder | None") -> Iterator[None]:
    token = _calling_recorder.set(recorder)
    try:
        yield
    finally:
        _calling_recorder.reset(token)


class Recorder:
    def __init__(
        self,
        steps: Steps,
        approver: Respondent,
        config: RunConfig,
        is_hidden: bool = False,
        steering: SteeringOption = False,
    ) -> None:
        self.steps = steps
        self.view = View(steps, is_hidden=is_hidden)
        self._steering = Steering(steps, self.view, steering) if steering else None
        self._tools = Tools(steps, self.view, self._invoke)
        self._approver = approver
        self._config = config
        self._input_guardrails = list(config.input_guardrails or [])
        self._handles_invalid_output = False
        # Each original agent and its copy, by the original's `id()`.
        self._copies: dict[int, tuple[Agent[Any], Agent[Any]]] = {}

    def uses_responses(self, agent: Agent[Any]) -> bool:
        model = self._config.model or agent.model
        if not isinstance(model, Model):
            model = self._config.model_provider.get_model(model)
        return isinstance(model, OpenAIResponsesModel)

    def add_input_guardrails(self, guardrails: list[InputGuardrail[Any]]) -> None:
        self._input_guardrails += guardrails

    def original_of(self, agent: Agent[Any]) -> Agent[Any]:
        """Returns the agent that a copy was made from, or the agent itself if it is not a copy."""
        return next((original for original, copied in self._copies.values() if copied is agent), agent)

    async def run(
        self, runner: Callable[..., Awaitable[RunResult]], original: Agent[Any], input: Any, options: Object
    ) -> RunResult:
        """Runs an agent to its end, and asks for each approval."""
        _RecordingRunner.install()
        agent = self._recorded_agent(original)
        options = self._recorded_options(options)
        if self._steering:
            options["run_config"] = self._steering.configure(agent, options)

        # A resumed run takes its context from the state, which includes the approvals.
        context = options.pop("context", None)
        try:
            result = await runner(agent, input, context=context, **options)
            while result.interruptions:
                state = result.to_state()
                for item in result.interruptions:
                    is_approved, reason = await self._approve(item)
                    if is_approved:
                        state.approve(item)
                    else:
                        state.reject(item, rejection_message=reason and denial_message(reason))
                result = await runner(agent, state, **options)
        except Exception:
            self.steps.raise_if_fatal()
            raise
        self.steps.raise_if_fatal()

        if isinstance(context, RunContextWrapper):
            # A resumed run counts its usage in a copy of the context.
            vars(context.usage).update(vars(result.context_wrapper.usage))
        return result

    def items_of(self, result: RunResult) -> list[Any]:
        """Returns a run's input and new items, including its steering messages."""
        items = result.to_input_list()
        input_length = 1 if isinstance(result.input, str) else len(result.input)
        return self._steering.insert_messages(items, input_length) if self._steering else items

    def nested(self, agent: Agent[Any], options: Object) -> "Recorder":
        steps = Steps(self.steps.task, options.get("context"), agent.name, self.steps)
        return Recorder(steps, self._approver, options.get("run_config") or self._config, is_hidden=True)

    def _recorded_options(self, options: Object) -> Object:
        # If the model is given by name, keep the name, because the SDK derives its default settings from it.
        # `RecordedProvider` wraps the model when the SDK looks the name up.
        config = dataclasses.replace(
            self._config,
            model=self._recorded_model(self._config.model),
            model_provider=RecordedProvider(self._config.model_provider, self.steps, self.view),
            input_guardrails=recorded_guardrails(self.steps, self._input_guardrails),
            output_guardrails=recorded_guardrails(self.steps, self._config.output_guardrails),
        )
        handlers = {
            kind: handler for kind, handler in (options.get("error_handlers") or {}).items() if handler
        }
        self._handles_invalid_output = "invalid_final_output" in handlers
        return {
            **options,
            "run_config": config,
            "hooks": recorded_hooks(self.steps, options.get("hooks")),
            "error_handlers": {
                kind: self._error_handler(kind, handler) for kind, handler in handlers.items()
            },
        }

    def _error_handler(self, kind: str, original: Callable[..., Any]) -> Callable[..., Any]:
        async def handle(data: Any) -> Any:
            self.view.has_handled_error = True
            return await call_maybe_async(self.steps.callback(f"error handler {kind}", original), data)

        return handle

    async def _approve(self, item: ToolApprovalItem) -> tuple[bool, str | None]:
        if self.original_of(item.agent) is item.agent:
            # This agent runs unrecorded, inside the single step of the tool that called it. A replay could
            # not continue the agent's run after an approval, so fail instead of asking for one.
            raise self.steps.fatal(
                f"the tool {item.name} needs approval, but some options of as_tool() prevent Muster from waiting"
                f" for approvals. Remove these options from as_tool(): {ONE_STEP_OPTIONS}"
            )

        is_verbatim = self.steps.began_in_checkpoint
        arguments = (item.arguments or "{}") if is_verbatim else arguments_of(as_json(item.raw_item))
        id = str(item.call_id)
        prompt = f"Run {item.name} with {arguments}?"
        shown_call = None if self.view.is_hidden else id
        is_approved, reason = await ask_approval(
            self.steps.task._attempt, prompt, id, self._approver, shown_call
        )
        if shown_call and not is_approved:
            await self.view.show_denial(id)
        return is_approved, reason

    def _recorded_model(self, model: str | Model | None) -> str | Model | None:
        return RecordedModel(model, self.steps, self.view) if isinstance(model, Model) else model

    def _recorded_agent(self, original: Agent[Any]) -> Agent[Any]:
        if id(original) in self._copies:
            return self._copies[id(original)][1]

        agent = copy.copy(original)
        self._copies[id(original)] = original, agent

        async def get_all_tools(context: RunContextWrapper[Any]) -> list[Tool]:
            # The SDK calls this function before each model request, to list the agent's tools, including
            # those of MCP servers. The call therefore marks the start of a new response.
            self.view.begin_response(agent, self._may_reject_answer(agent))
            if self._steering:
                self._steering.context = context
            return [self._tools.recorded(tool) for tool in await type(agent).get_all_tools(agent, context)]

        vars(agent)["get_all_tools"] = get_all_tools
        agent.model = self._recorded_model(agent.model)
        agent.hooks = recorded_hooks(self.steps, agent.hooks)
        agent.input_guardrails = recorded_guardrails(self.steps, agent.input_guardrails)
        agent.output_guardrails = recorded_guardrails(self.steps, agent.output_guardrails)
        agent.tools = [self._tools.recorded(tool) for tool in agent.tools]
        agent.handoffs = [
            self._recorded_agent(handoff) if isinstance(handoff, Agent) else self._recorded_handoff(handoff)
            for handoff in agent.handoffs
        ]
        return agent

    def _may_reject_answer(self, agent: Agent[Any]) -> bool:
        may_replace = self._handles_invalid_output and agent.output_type not in (None, str)
        return bool(self._config.output_guardrails or agent.output_guardrails or may_replace)

    def _recorded_handoff(self, original: Handoff[Any, Any]) -> Handoff[Any, Any]:
        target = handoff_target(original)

        async def invoke_as_step(context: RunContextWrapper[Any], arguments: str) -> None:
            if await original.on_invoke_handoff(context, arguments) is not target:
                raise library_fatal(
                    f"{original.tool_name} returned a different agent than the one passed to handoff(). "
                    "Muster cannot replay that choice. Define a separate handoff() for each possible "
                    "target agent"
                )

        async def invoke(context: RunContextWrapper[Any], arguments: str) -> Agent[Any]:
            if not target:
                # This handoff chooses its agent at run time. An agent cannot be stored in a record, so the
                # function is not a step, and a replay calls it again.
                return self._recorded_agent(await original.on_invoke_handoff(context, arguments))
            name = f"handoff {original.tool_name}"
            await self.steps.callback(name, invoke_as_step, code=original.on_invoke_handoff)(
                context, arguments
            )
            return self._recorded_agent(target)

        handoff = dataclasses.replace(original, on_invoke_handoff=invoke)
        if self._steering:
            handoff.input_filter = self._steering.filtering(original.input_filter)
        if target:
            handoff._agent_ref = weakref.ref(self._recorded_agent(target))
        return handoff

    async def _invoke(self, tool: FunctionTool, context: ToolContext[Any], arguments: str) -> Any:
        # If the tool starts another run, that run must not inherit this run's recording wrappers. Give it the
        # original config.
        context.run_config = self._config
        with _called_by(self if tool._is_agent_tool and not self._began_unrecorded() else None):
            return await tool.on_invoke_tool(context, arguments)

    def _began_unrecorded(self) -> bool:
        attempt = self.steps.task._attempt
        return self.steps.began_in_checkpoint and began_as_one_step(
            attempt.replay.records, attempt.scope().key
        )


class _RecordingRunner(AgentRunner):
    """Intercepts the run of an agent that is used as a tool, so that the run is recorded.

    The SDK starts such a run itself. The only way to intercept it is to replace the SDK's default runner with
    this class.
    """

    def __init__(self, inner: AgentRunner) -> None:
        self._inner = inner

    @classmethod
    def install(cls) -> None:
        if not isinstance(runner := get_default_agent_runner(), cls):
            set_default_agent_runner(cls(runner))

    async def run(self, starting_agent: Agent[Any], input: Any, **options: Any) -> RunResult:
        caller = _calling_recorder.get()
        with _called_by(None):
            # `STORE_OPTIONS` make the SDK store the history outside Muster, and a replay would add to that
            # history twice. A run with such an option is therefore not recorded. It runs entirely inside the
            # tool's step.
            if not caller or any(options.get(name) is not None for name in STORE_OPTIONS):
                with _unrecorded(caller, starting_agent):
                    return await self._inner.run(starting_agent, input, **_metered(options))
            recorder = caller.nested(starting_agent, options)
            return await recorder.run(self._inner.run, starting_agent, input, options)

    def run_sync(self, *args: Any, **options: Any) -> Any:
        return self._inner.run_sync(*args, **_metered(options))

    def run_streamed(self, starting_agent: Agent[Any], *args: Any, **options: Any) -> Any:
        # Clear the calling recorder, because the streamed run would inherit it. Any run started inside the
        # streamed run would then be mistaken for the caller's agent tool.
        with _unrecorded(_calling_recorder.get(), starting_agent), _called_by(None):
            return self._inner.run_streamed(starting_agent, *args, **_metered(options))


def _unrecorded(caller: Recorder | None, agent: Agent[Any]) -> AbstractContextManager[None]:
    return as_one_step(caller.steps.task._attempt, agent.name) if caller else nullcontext()


def _metered(options: Object) -> Object:
    """Returns the options with hooks that count the run's model usage.

    This is for an unrecorded run that begins inside a recorded one, such as `Runner.run` in a guardrail. For
    any other run, the options are returned unchanged. A run in another thread is only reported, because it
    cannot wait for the worker's event loop, which may be waiting for that thread.
    """
    meter = current_meter.get(None)
    config = options.get("run_config")
    is_recorded = isinstance(getattr(config, "model_provider", None), RecordedProvider)
    if not meter or is_recorded:
        return options
    if not meter.attempt.is_own_thread():
        note_uncounted_run("an agent in another thread")
        return options
    return {**options, "hooks": MeteringHooks(meter, options.get("hooks"), config)}
