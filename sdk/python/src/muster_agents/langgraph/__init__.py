"""Runs a LangGraph graph in a task, so that the graph can continue after a crash or a long wait.

The graph's checkpoints are recorded as the task's steps, and its interrupts become questions for a person.
The graph's messages are written to the task's output stream. In a conversation, the graph's state is saved
for the next turn.
"""

# This import comes first, so that an unsupported version fails with a clear error.
from ._requirements import FRAMEWORK as _FRAMEWORK  # noqa: F401

# isort: split
import copy
from contextvars import ContextVar
from dataclasses import replace
from types import EllipsisType
from typing import Any

from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.errors import GraphInterrupt
from langgraph.pregel import Pregel
from langgraph.pregel.main import _coerce_context
from langgraph.types import Command, StateSnapshot

from .._attempt.graph_nodes import current_node
from .._attempt.new_mistakes import check_options, fail_if_new
from .._frameworks.approvals import approving, current_approver
from .._frameworks.failures import fatal_error
from .._frameworks.memories import reject_nested_memory
from .._frameworks.model_usage import Cost, ModelUsage, metering
from .._old_records.langgraph import asked_client
from .._operations.meters import exempt_from_budget
from .._shared.errors import library_fatal
from .._shared.option_names import inapplicable_option, keywords_of
from .._shared.values import Object
from .._worker.task import Respondent, Task, write_withheld
from ._context import NodeContexts
from ._invocation import GraphRun, Invocation
from ._memory import Graph, Memory, subgraph_input
from ._questions import Questions
from ._saver import Saver
from ._steering import SteeringInbox, steering
from ._view import View

__all__ = ["Graph", "ModelUsage", "run", "steering"]

_RESERVED_OPTIONS = ("stream_mode", "subgraphs", "version")
# `astream` takes `checkpoint_during` outside its signature, and `_refuse_unsupported` handles `steering`.
_UNLISTED_OPTIONS = {"checkpoint_during", "steering"}
_TIME_TRAVEL_KEYS = ("checkpoint_id", "checkpoint_ns", "checkpoint_map")

# The approver of the outermost graph, which asks the questions of all its subgraphs.
_graph_approver: ContextVar[Respondent] = ContextVar("muster_graph_approver", default="client")


async def run(
    task: Task,
    graph: Graph,
    input: Any = None,
    config: RunnableConfig | None = None,
    *,
    approver: Respondent | None = None,
    to: Respondent | None = None,
    memory: str | EllipsisType | None = ...,
    stream: bool | None = None,
    approvals: bool = True,
    cost: Cost | None = None,
    accept_truncated: bool | None = None,
    **options: Any,
) -> Any:
    """Runs a graph durably, and returns the same value as `graph.ainvoke`.

    By default, the graph's input is `{"messages": [...]}`, with the conversation messages that the graph has not seen
    yet. Muster replaces the graph's checkpointer, and saves the graph state for the next turn. If several graphs share
    a conversation, keep their states separate by giving each a name, such as `memory="sales"`.

    `approver` specifies who can answer the graph's interrupts. The default is `"client"`. If a tool of another agent
    calls `run`, the default is that agent's approver. `to` is another name for `approver`.

    By default, an answer that a later node could replace is held back until the graph ends or asks a question. With
    `stream=True`, all text is streamed at once. With `stream=False`, all text waits until the graph has finished.

    Outside a conversation, an answer that is cut off fails the task unless you pass `accept_truncated=True`.

    By default, each request from LangChain's `HumanInTheLoopMiddleware` becomes a yes-or-no approval if it allows both
    decisions. With `approvals=False`, `run` calls `task.ask` instead, and passes the JSON answer to the middleware
    unchanged.

    `cost` is a function that returns the cost of a model request. Other `options`, such as `context`, are passed to
    `astream`.
    """
    config = config or {}
    _refuse_unsupported(graph, input, config, options)
    if approver and to and approver != to:
        raise library_fatal(
            "`approver` and `to` are two names for the same option of run(). Pass only one of them"
        )

    chosen_approver = approver or to or current_approver.get(task._attempt)
    known_options = keywords_of(run) | keywords_of(Pregel.astream) | _UNLISTED_OPTIONS
    # The caller is a node of another graph.
    if current_node.get(task._attempt):
        # A node that resumes has passed this call before, although no record shows that.
        if not ensure_config().get("configurable", {}).get("__pregel_resuming"):
            check_options(task._attempt, "run()", options, known_options)
            reject_nested_memory(task._attempt, memory)
            if stream is False or not approvals:
                reason = "run() was called inside a node, where the outer run's option applies"
                fail_if_new(
                    task._attempt, inapplicable_option("stream" if approvals else "approvals", reason)
                )

        with (
            metering(task._attempt, cost, accept_truncated),
            approving(task._attempt, chosen_approver, was_ignored=False),
        ):
            return await _run_as_subgraph(task, graph, input, config, options)

    check_options(task._attempt, "run()", options, known_options)
    conversation = task._attempt.task.get("conversation_id")
    chosen_thread = _configurable(graph, config).get("thread_id")
    thread = str(chosen_thread or conversation or task.id)
    config = {**config, "configurable": {**config.get("configurable", {}), "thread_id": thread}}
    saver = Saver(thread, getattr(graph.checkpointer, "serde", None))
    graph = copy.copy(graph)
    graph.checkpointer = saver

    # LangGraph would convert a dict to the graph's context class, and the nodes would then change that copy.
    if "context" in options:
        options["context"] = _coerce_context(graph.context_schema, options["context"])
    contexts = NodeContexts(task._attempt, graph, config, options)

    graph_memory = Memory(task, graph, input, memory, thread if chosen_thread else None)
    graph_run = GraphRun(
        task,
        graph,
        config,
        options,
        saver,
        View(stream),
        graph_memory,
        SteeringInbox(task._attempt),
        contexts,
    )
    questions = Questions(task, graph_run.view, chosen_approver, approvals)

    token = _graph_approver.set(chosen_approver)
    try:
        with (
            metering(task._attempt, cost, accept_truncated),
            approving(task._attempt, chosen_approver, was_ignored=not to),
        ):
            result, state = await _run_to_end(graph_run, ... if input is None else input, questions)
    except Exception as error:
        await graph_run.memory.release_after_error(error)
        raise
    finally:
        _graph_approver.reset(token)

    # A person who was asked may have edited the answer on purpose.
    if not questions.has_asked and graph_run.view.has_replaced_answer(result):
        message = (
            "the graph replaced a model's answer after clients had received the original. If a guardrail checks "
            "the answer, pass `stream=False` to run(). If clients may see both texts, pass `stream=True`"
        )
        fail_if_new(task._attempt, fatal_error(message, "output_not_taken_back"))
    await _write_withheld_answer(task, graph_run.view, result)
    await graph_run.memory.save(saver, state)
    return result


async def _run_as_subgraph(
    task: Task, graph: Graph, input: Any, config: RunnableConfig, options: Object
) -> Any:
    """Runs a graph inside a node of another graph, whose checkpointer records it."""
    graph_input = await subgraph_input(task._attempt) if input is None else input
    try:
        return await graph.ainvoke(graph_input, config, **options)
    except GraphInterrupt:
        approver, outer_approver = current_approver.get(task._attempt), _graph_approver.get()
        if approver not in ("client", outer_approver):
            raise library_fatal(
                f"a subgraph has a question for the {approver}, but the outer graph would send it to the "
                f'{outer_approver}. Pass approver="{approver}" when you run the outer graph'
            ) from None
        raise


async def _write_withheld_answer(task: Task, view: View, result: Any) -> None:
    text, parts = view.withheld(result)

    async def write_parts() -> None:
        for part in parts:
            await task.part(part)

    await write_withheld(task, text)
    if parts:
        with exempt_from_budget(task._attempt):
            await task.step("answer parts", write_parts)


async def _write_held_answers(run: GraphRun) -> None:
    if not run.view.holds_back(is_checked=False):
        return

    snapshots = [await run.graph.aget_state(run.config, subgraphs=True)]
    for snapshot in snapshots:
        snapshots += [node.state for node in snapshot.tasks if isinstance(node.state, StateSnapshot)]
    held = run.view.release([snapshot.values for snapshot in snapshots])

    async def write(*_identity: object) -> None:
        for part in held.parts:
            await run.task.part(part)

    with exempt_from_budget(run.task._attempt):
        await run.task.step("held answers", write, run.id, held.keys)


def _configurable(graph: Graph, config: RunnableConfig) -> Object:
    return {**(graph.config or {}).get("configurable", {}), **config.get("configurable", {})}


def _refuse_unsupported(graph: Graph, input: Any, config: RunnableConfig, options: Object) -> None:
    if not isinstance(graph, Pregel):
        raise library_fatal(f"run() needs a compiled graph or an entrypoint, not a {type(graph).__name__}")

    if names := [name for name in _RESERVED_OPTIONS if name in options]:
        raise library_fatal(
            f"run() does not accept {names[0]}, because run() controls how the graph is streamed: remove that "
            "option"
        )

    if options.get("steering"):
        raise library_fatal(
            "run() has no `steering` option for graphs. To receive steering messages, add "
            "`muster_agents.langgraph.steering` to your graph as a node that runs before the model. With "
            "`create_agent`, pass `middleware=[before_model(steering)]` instead"
        )

    if names := [name for name in _TIME_TRAVEL_KEYS if _configurable(graph, config).get(name)]:
        raise library_fatal(
            f"run() does not accept {names[0]} in the config, because Muster manages the graph's checkpoints. To "
            "return to an earlier state, regenerate a turn or retry a task"
        )

    if isinstance(input, Command) and input.resume is not None:
        raise library_fatal(
            "run() does not accept Command(resume=…). Each interrupt becomes a question of the task, so "
            "answer that question to resume the graph"
        )


async def _run_to_end(run: GraphRun, input: Any, questions: Questions) -> tuple[Any, Any]:
    """Runs the graph and answers its interrupts until it ends. Returns the graph's result and its full state."""
    while True:
        stop = await Invocation(run, input).until_stop()
        await _write_held_answers(run)
        state = await run.graph.aget_state(run.config)
        if stop is None:
            if not state.tasks:
                return state.values, state.values
            former = replace(questions, to="client") if asked_client() else questions
            answers = {
                interrupt.id: await former.ask_plainly(interrupt.value) for interrupt in state.interrupts
            }
        else:
            # Keep only the interrupts at which the graph has just stopped. The state may also list interrupts
            # that were already answered.
            interrupts = {
                interrupt.id: interrupt
                for interrupt in state.interrupts
                if interrupt.id in stop["interrupts"]
            }
            prompt = _static_interrupt_prompt(stop["subgraphs"], () if interrupts else state.next)
            if not state.tasks or (prompt and not await run.task.approve(prompt, run.id, questions.to)):
                return run.saver.values.read(stop["result"]), state.values
            answers = {id: await questions.ask(interrupt) for id, interrupt in interrupts.items()}
        questions.has_asked = True
        input = Command(resume=answers) if answers else None


def _static_interrupt_prompt(subgraphs: list[str], next_nodes: tuple[str, ...]) -> str | None:
    """Returns the question to ask for an `interrupt_before` or `interrupt_after`."""
    if subgraphs:
        return f"Go on with {', '.join(subgraphs)}?"
    return f"Run {', '.join(dict.fromkeys(next_nodes))}?" if next_nodes else None
