"""Runs an OpenAI Agents SDK agent in a task.

Each model request and each tool call is recorded as a step. After a crash or a long wait, the agent therefore
continues without repeating them.
"""

# This import comes first, so that an unsupported version fails with a clear error.
from ._requirements import FRAMEWORK as _FRAMEWORK  # noqa: F401

# isort: split
from collections.abc import Callable
from types import EllipsisType
from typing import Any

from agents import (
    Agent,
    InputGuardrailTripwireTriggered,
    MaxTurnsExceeded,
    ModelBehaviorError,
    ModelRefusalError,
    OutputGuardrailTripwireTriggered,
    RunConfig,
    Runner,
    ToolInputGuardrailTripwireTriggered,
    ToolOutputGuardrailTripwireTriggered,
    TResponseInputItem,
)
from openai import OpenAIError

from .._attempt.new_mistakes import check_options
from .._frameworks.approvals import approving, current_approver
from .._frameworks.memories import reject_nested_memory, using_memory
from .._frameworks.model_usage import Cost, ModelUsage, metering
from .._frameworks.provider_errors import PERMANENT_CODES, causes_of, decide_retry
from .._messages.files import File
from .._shared.errors import make_fatal
from .._shared.option_names import keywords_of
from .._worker.task import Respondent, Task
from ._callbacks import is_inside_guardrail
from ._memory import Memory
from ._recorder import Recorder
from ._steps import Steps
from ._unsupported import refuse_agents, refuse_options

__all__ = ["ModelUsage", "run"]

# These errors fail the task without a retry. A retry would only replay the recorded model responses and
# guardrail results, so it would raise the same error.
_FATAL_ERRORS = (
    InputGuardrailTripwireTriggered,
    MaxTurnsExceeded,
    OutputGuardrailTripwireTriggered,
    ToolInputGuardrailTripwireTriggered,
    ToolOutputGuardrailTripwireTriggered,
)
# An error is also fatal if its message contains one of these texts. They mean that a response reached the
# token limit, or that the provider rejected the request. The SDK reports these cases only in the message.
_FATAL_MESSAGES = ("`response.incomplete`", "finish_reason='length'", *PERMANENT_CODES)


async def run(
    task: Task,
    agent: Agent[Any],
    *,
    approver: Respondent | None = None,
    input: str | list[TResponseInputItem] | None = None,
    memory: str | EllipsisType | None = ...,
    use_last_agent: bool = True,
    cost: Cost | None = None,
    steering: bool | Callable[[str], object] = False,
    accept_truncated: bool | None = None,
    **options: Any,
) -> Any:
    """Runs an agent durably, and returns its final output.

    The agent receives the conversation history unless you pass `input`. Other `options` are passed to `Runner.run`.
    If you omit `context`, the Muster task is passed as `context`.

    Muster saves the OpenAI agent's memory, such as its messages and tool calls, for the next turn. If several AI agents
    share a conversation, give each a separate memory by passing a name, such as `memory="sales"`. If you pass `input`,
    Muster saves the memory only if you also pass such a name.

    One OpenAI agent can hand the conversation to another. By default, the next turn then starts with the agent that
    answered last. Pass `use_last_agent=False` to start every turn with the agent that you passed to `run`.

    `approver` specifies who can approve tool calls. The default is `"client"`. If a tool of another agent calls `run`,
    the default is that agent's approver.

    `cost` is a function that returns the cost of a model request.
    Outside a conversation, an answer that is cut off fails the task unless you pass `accept_truncated=True`.

    With `steering=True`, messages that the user sends while the task is running are added to the next model request. A
    message that arrives too late becomes the next turn or, outside a conversation, causes the warning `message_unread`.
    To check each message first, pass a function as `steering`. It gets the text, and raises an error to refuse it.
    """
    check_options(task._attempt, "run()", options, keywords_of(run) | keywords_of(Runner.run))
    options = {"context": task, **options}
    run_config = options.pop("run_config", None)
    config = run_config if isinstance(run_config, RunConfig) else RunConfig(**(run_config or {}))
    steps = Steps(task, options["context"], [agent.name, input])
    if not steps.began_in_checkpoint:
        refuse_options(options, config, has_input=input is not None)
        refuse_agents(agent)

    if steps.is_inside_step:
        reject_nested_memory(task._attempt, memory)
    if memory is ...:
        memory = f"openai_agents:{agent.name}" if input is None else None
    if steps.began_in_checkpoint or steps.is_inside_step:
        memory = None

    chosen_approver = approver or current_approver.get(task._attempt)
    recorder = Recorder(
        steps, chosen_approver, config, is_hidden=is_inside_guardrail(steps), steering=steering
    )
    try:
        with (
            using_memory(task._attempt, memory, has_own_input=input is not None),
            metering(task._attempt, cost, accept_truncated),
            approving(task._attempt, chosen_approver, was_ignored=not approver),
        ):
            return await _run_with_memory(
                recorder, agent, input, Memory(task, memory, agent), use_last_agent, options
            )
    except Exception as error:
        messages = [str(cause) for cause in causes_of(error) if isinstance(cause, ModelBehaviorError)]
        if any(fatal_message in message for message in messages for fatal_message in _FATAL_MESSAGES):
            make_fatal(error)
        decide_retry(error, lambda cause: isinstance(cause, OpenAIError))
        raise
    finally:
        # Close the model provider unless it came from the caller. The SDK does not close a provider that it
        # receives in a config.
        if not isinstance(run_config, RunConfig) and "model_provider" not in (run_config or {}):
            await config.model_provider.aclose()


async def _run_with_memory(
    recorder: Recorder,
    agent: Agent[Any],
    input: str | list[TResponseInputItem] | None,
    memory: Memory,
    use_last_agent: bool,
    options: dict[str, Any],
) -> Any:
    await memory.read(has_own_input=input is not None)
    first_agent = memory.last_agent() if use_last_agent else agent
    if first_agent is not agent:
        # A handoff in an earlier turn must not bypass the input guardrails of the agent that the caller passed.
        recorder.add_input_guardrails(
            [
                guardrail
                for guardrail in agent.input_guardrails
                if guardrail not in first_agent.input_guardrails
            ]
        )

    if options.get("auto_previous_response_id"):
        options["previous_response_id"] = options.get("previous_response_id") or memory.continue_response()
    if input is None:
        input = await memory.with_history(
            File.suits_responses if recorder.uses_responses(first_agent) else File.suits_openai
        )
    else:
        input = await memory.with_input(input)

    try:
        result = await recorder.run(Runner.run, first_agent, input, options)
    except _FATAL_ERRORS as error:
        if isinstance(error, InputGuardrailTripwireTriggered):
            memory.save_without_message()
            if not recorder.steps.is_inside_step:
                await memory.share_rejection()
        make_fatal(error)
        raise
    except (ModelBehaviorError, ModelRefusalError) as error:
        # If the error did not come from a failed step, the SDK has rejected an answer that is already
        # recorded. A retry would only replay the same answer, so make the error fatal.
        if error is not recorder.steps.last_error:
            make_fatal(error)
        raise

    if not recorder.view.is_hidden:
        await recorder.view.show_end(result)
    if not recorder.steps.is_inside_step:
        memory.withdraw_rejection()
    memory.save(
        result,
        recorder.items_of(result),
        recorder.original_of(result.last_agent),
        bool(options.get("auto_previous_response_id")),
    )
    return result.final_output
