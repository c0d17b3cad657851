"""Runs a pydantic-ai agent in a task.

Model requests, tool calls and output functions are recorded as steps. After a crash or a long wait, the agent
therefore continues without repeating them. The recording is done by plugins, which pydantic-ai calls
*capabilities*.
"""

# This import comes first, so that an unsupported version fails with a clear error.
from ._requirements import FRAMEWORK as _FRAMEWORK  # noqa: F401

# isort: split
from collections.abc import Callable, Sequence
from types import EllipsisType
from typing import Any, TypeVar

from pydantic_ai import Agent, ModelResponse, UserContent
from pydantic_ai.capabilities import ReinjectSystemPrompt
from pydantic_ai.exceptions import (
    ContentFilterError,
    FallbackExceptionGroup,
    ModelAPIError,
    ModelQuotaExceededError,
    ModelRequestRejectedError,
    OutputTokenLimitExceeded,
    RunCancelled,
    UnexpectedModelBehavior,
    UsageLimitExceeded,
    UserError,
)

from .._attempt.attempt_vars import AttemptVar
from .._attempt.new_mistakes import check_options, fail_if_new
from .._frameworks.approvals import approving, current_approver
from .._frameworks.memories import SavedMemory, reject_nested_memory, using_memory
from .._frameworks.model_usage import Cost, ModelUsage, metering
from .._frameworks.provider_errors import decide_retry
from .._frameworks.state_files import StateFiles
from .._frameworks.steering import SteeringOption
from .._frameworks.uncounted_runs import watching_uncounted_runs
from .._shared.errors import library_fatal, make_fatal
from .._shared.option_names import inapplicable_option, keywords_of
from .._shared.values import Object
from .._worker.task import Respondent, Task
from ._compaction import RecordCompaction
from ._direct_runs import rejecting_direct_runs
from ._memory import input_of, new_state_files, read_conversation, read_saved_messages, save_messages
from ._model import RecordModel
from ._output import RecordOutput
from ._run import RecordRun
from ._steering import Steering
from ._steps import Steps
from ._timeout import Timeout
from ._tools import RecordTools
from ._usage import counted_by_steps
from ._view import View

__all__ = ["ModelUsage", "Output", "run"]

Output = TypeVar("Output")
"""The output type of the Pydantic AI agent that you pass to `run`."""

# These errors are fatal, because another try would end in the same way.
_FATAL_ERRORS = (
    ContentFilterError,
    ModelQuotaExceededError,
    ModelRequestRejectedError,
    OutputTokenLimitExceeded,
    RunCancelled,
    UsageLimitExceeded,
    UserError,
)

# Whether the caller is a hook or a tool of another run.
_is_in_run = AttemptVar("muster_pydantic_ai_run", default=False)


async def run(
    task: Task,
    agent: Agent[Any, Output],
    *,
    approver: Respondent | None = None,
    memory: str | EllipsisType | None = ...,
    prompt: str | Sequence[UserContent] | None = None,
    cost: Cost | None = None,
    steering: bool | Callable[[str], object] = False,
    accept_truncated: bool | None = None,
    **options: Any,
) -> Output:
    """Runs an agent durably, and returns its output.

    The agent receives the conversation history unless you pass `prompt` or `message_history`. Other `options` are
    passed to `agent.run`. If you omit `deps`, the Muster task is passed as `deps`.

    Muster saves the Pydantic AI agent's messages as its memory for the next turn. If several AI agents share a
    conversation, give each a separate memory by passing a name, such as `memory="sales"`. If you pass `prompt`,
    Muster saves the memory only if you also pass such a name. With `message_history`, Muster saves no memory, and a
    memory name is an error.

    `approver` specifies who can approve tool calls. The default is `"client"`. If a tool of another agent calls `run`,
    the default is that agent's approver.

    `cost` is a function that returns the cost of a model request.
    Outside a conversation, an answer that is cut off fails the task unless you pass `accept_truncated=True`.

    With `steering=True`, messages that the user sends while the task is running are added to the next model request. A
    message that arrives too late becomes the next turn or, outside a conversation, causes the warning `message_unread`.
    To check each message first, pass a function as `steering`. It gets the text, and raises an error to refuse it.
    """
    if "conversation" in options:
        raise library_fatal(
            "run() does not accept `conversation`, because Muster stores the messages for you. Remove the "
            "option. If you want to supply your own history, pass `message_history` instead"
        )

    check_options(task._attempt, "run()", options, keywords_of(run) | keywords_of(Agent.run))

    has_own_history = "message_history" in options
    if prompt is not None:
        options = {"message_history": None, **options, "user_prompt": prompt}
    has_own_input = "message_history" in options
    # The run is nested if it begins inside another run or inside a step.
    is_nested = _is_in_run.get(task._attempt) or task._attempt.scope() is not task._attempt.replay.root
    is_named = isinstance(memory, str)
    if is_named and has_own_history:
        reason = "`message_history` replaces the saved messages"
        fail_if_new(task._attempt, inapplicable_option("memory", reason))
    elif is_nested:
        reject_nested_memory(task._attempt, memory)

    if has_own_history or is_nested or (has_own_input and not is_named):
        memory = None
    elif isinstance(memory, EllipsisType):
        memory = f"pydantic_ai:{agent.name}" if agent.name else "pydantic_ai"

    with using_memory(task._attempt, memory, has_own_input=has_own_input):
        return await _run_recorded(
            task,
            agent,
            options,
            approver=approver,
            memory=memory,
            prompt=prompt,
            cost=cost,
            steering=steering,
            accept_truncated=accept_truncated,
            is_nested=is_nested,
        )


async def _run_recorded(
    task: Task,
    agent: Agent[Any, Output],
    options: Object,
    *,
    approver: Respondent | None,
    memory: str | None,
    prompt: str | Sequence[UserContent] | None,
    cost: Cost | None,
    steering: SteeringOption,
    accept_truncated: bool | None,
    is_nested: bool,
) -> Output:
    has_own_input = "message_history" in options
    # If an agent has no name, pydantic-ai names it after the variable that holds it. Turn off `infer_name`,
    # or the agent would be named after this function's parameter.
    options = {"deps": task, "infer_name": False, **options}
    options["capabilities"] = list(options.get("capabilities") or ())
    task._attempt.has_steered_agent |= bool(steering)
    task._attempt.has_steering_check |= callable(steering)
    files = new_state_files(task)
    saved_memory = None if memory is None else SavedMemory(task, memory)
    if not has_own_input:
        await _add_conversation(task, saved_memory, options, files)
    elif saved_memory:
        saved_messages = await read_saved_messages(saved_memory, files)
        has_results = bool(options.get("deferred_tool_results"))
        options["message_history"] = input_of(saved_messages, [], prompt, has_results=has_results)[0] or None

    # The identity is in the digests of the run's steps. With its own prompt, a run needs no memory name in it.
    identity = [agent.name, None if has_own_input else memory, options.get("user_prompt")]
    steps = Steps(task, identity, options.get("timeout"))
    view = View(steps, agent, options.get("output_type"), is_private=is_nested and has_own_input)
    chosen_approver = approver or current_approver.get(task._attempt)
    options["capabilities"] += [
        RecordRun(steps),
        RecordModel(steps, view),
        RecordCompaction(steps),
        RecordTools(steps, view, chosen_approver),
        RecordOutput(steps, view),
        *([Steering(steps, steering)] if steering else []),
    ]

    token = _is_in_run.set(task._attempt, True)
    try:
        with (
            # Count the run's model usage, and set who approves its tool calls. If a tool has started this
            # run, `counted_by_steps` keeps that tool from counting the same usage again.
            metering(task._attempt, cost, accept_truncated) as meter,
            approving(task._attempt, chosen_approver, was_ignored=not approver),
            counted_by_steps(options) as run_options,
            rejecting_direct_runs(task._attempt.scope()),
        ):
            async with watching_uncounted_runs(task._attempt):
                result = await agent.run(**run_options)
    except _FATAL_ERRORS as error:
        make_fatal(error)
        raise
    except UnexpectedModelBehavior as error:
        steps.reject_responses(error)
        raise
    except Exception as error:
        decide_retry(error, lambda cause: isinstance(cause, ModelAPIError | FallbackExceptionGroup))
        raise
    finally:
        _is_in_run.reset(token)
        # The run has ended, and the step that writes its answer must not wait for it to expire.
        steps.timeout = Timeout(task._attempt, None)

    responses = [message for message in result.new_messages() if isinstance(message, ModelResponse)]
    meter.check_finish_reason(responses[-1].finish_reason if responses else None)

    output: Output = result.output
    await view.show_answer(output)
    if saved_memory:
        save_messages(task, saved_memory, result.all_messages(), files)
    return output


async def _add_conversation(
    task: Task, memory: SavedMemory | None, options: Object, files: StateFiles
) -> None:
    saved_messages, exchanges = await read_conversation(task, memory, files)
    messages, options["user_prompt"] = input_of(
        saved_messages,
        exchanges,
        options.get("user_prompt"),
        has_results=bool(options.get("deferred_tool_results")),
    )
    options["message_history"] = messages
    if messages and not saved_messages:
        # pydantic-ai adds the agent's system prompts only to an empty history, so request them explicitly.
        options["capabilities"].append(ReinjectSystemPrompt())
