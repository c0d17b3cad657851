"""Saves a graph's state from one conversation turn to the next, and builds the graph's input from the new
turns.

Each turn of a conversation is a separate task, which may run on a different worker. At the end of a turn, the
graph's state (its *memory*) is therefore stored on the server with `task.keep`. The next turn loads the
state, and passes the graph only the messages that the state does not have yet.
"""

from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

from langchain_core.messages import AIMessage, ToolMessage
from langgraph.channels import AnyValue, EphemeralValue, LastValue, UntrackedValue
from langgraph.constants import START
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel

from .._attempt.attempt import Attempt
from .._attempt.new_mistakes import fail_if_new
from .._frameworks.memories import log_missing_memory, reject_nested_memory
from .._frameworks.refused_messages import (
    failed_by_refusal,
    has_answer,
    is_answer,
    was_cancelled_early,
    without_refused,
)
from .._frameworks.state_files import StateFiles
from .._messages.exchanges import NO_MESSAGE
from .._messages.history import History, openai_file, without_message
from .._messages.reasoning import object_at
from .._operations.task_files import history_of, read_turns
from .._shared.documents import Message, Turn
from .._shared.errors import library_fatal, make_fatal
from .._shared.option_names import inapplicable_option
from .._shared.parts import Part
from .._shared.values import Object
from .._worker.task import Task
from ._messages import messages_in
from ._records import GraphState
from ._saver import Saver

Graph = Pregel[Any, Any, Any, Any]
"""A compiled graph."""

_NO_RESULT = "[No result]"
_NO_ANSWER = "[No answer]"
# LangChain's `PIIMiddleware` raises this error to block a message. Later turns must omit the blocked message,
# because it would get them blocked too.
_BLOCKED_ERROR_TYPE = "PIIDetectionError"
# The name that LangGraph gives to every unnamed graph.
_DEFAULT_GRAPH_NAME = "LangGraph"
# The next turn does not need these fields of a state, because it reads the messages from the conversation.
_RECOVERABLE_FIELDS = ("messages", "structured_response")
# The memory names that the graph runs of an attempt are using.
_names_in_use: WeakKeyDictionary[Attempt, set[str]] = WeakKeyDictionary()


class Memory:
    """The saved state of one graph run. `name` is `...` if the caller has not chosen a name.

    `thread` is the `thread_id` that the caller has passed, if any.
    """

    def __init__(self, task: Task, graph: Graph, input: Any, name: Any, thread: str | None) -> None:
        self._task = task
        self._graph = graph
        self._thread = thread
        self._has_default_name = name is ...
        self._saved_state: GraphState = {}
        self._is_loaded = False
        self._reads_conversation = input is None
        # The turns from which the graph's input is built.
        self._turns: list[Turn] = []
        attempt = task._attempt
        self._files = StateFiles(attempt, openai_file, lambda text: {"type": "text", "text": text})
        self._names_in_use = _names_in_use.setdefault(attempt, set())

        # Nothing is saved outside a conversation, or if the graph runs inside a step.
        if not attempt.task.get("conversation_id") or attempt.scope() is not attempt.replay.root:
            reject_nested_memory(attempt, name)
            if thread not in (None, task.id) and not attempt.task.get("conversation_id"):
                self._reject_thread()
            name = None
        elif name is ...:
            name = f"langgraph:{graph.get_name()}"
            if name in self._names_in_use:
                self._reject_lost_state(
                    "an earlier call to run() in this turn has the same default `memory` name"
                )
                name = None
            elif _has_answers(input):
                self._reject_lost_state("its input contains assistant messages")
                name = None
        elif name in self._names_in_use:
            raise library_fatal(
                f"two calls to run() in one turn cannot both have memory={name!r}, because they would overwrite "
                "each other's saved state. Pass a different `memory` name to each call"
            )

        self._name: str | None = name
        if name is not None:
            self._names_in_use.add(name)

    async def load(self, saver: Saver) -> None:
        if self._is_loaded:
            return
        if self._name is not None:
            self._saved_state = await self._task.state(self._name)
            self._reject_foreign_state(self._name)

        # Read the conversation's turns even in a replay. The records contain only placeholders for files, so
        # the files must be loaded from the turns.
        if self._reads_conversation:
            after = self.upto if self._has_earlier_messages else None
            self._turns = await read_turns(self._task._attempt, self._files.attachments, after=after)

        await self._files.load(self._saved_state, restores_new=True)
        saver.values.files = self._files
        saver.load(self._saved_state)
        self._is_loaded = True

    async def log_if_missing(self) -> None:
        if self._name is not None and not self._saved_state:
            await log_missing_memory(self._task._attempt, self._name)

    def _reject_thread(self) -> None:
        reason = "Muster selects the graph's state by conversation and `memory` name"
        fail_if_new(self._task._attempt, inapplicable_option("thread_id", reason))

    def _reject_lost_state(self, reason: str) -> None:
        """Call this if the state cannot be saved, although the caller has not turned memory off."""
        if _has_own_fields(self._graph):
            message = (
                f"the graph's state would not be saved for the next turn, because {reason}. To save the state, pass "
                "a unique `memory` name to run(). Otherwise, pass `memory=None`"
            )
            fail_if_new(self._task._attempt, library_fatal(message))

    def _reject_foreign_state(self, name: str) -> None:
        if self._thread and self._saved_state.get("thread", self._thread) != self._thread:
            self._reject_thread()

        saved_nodes = self._saved_state.get("nodes")
        has_other_nodes = bool(saved_nodes and set(saved_nodes).isdisjoint(self._node_names))
        if self._has_default_name and (has_other_nodes or self._may_be_other_unnamed_graph()):
            message = (
                "the graph would start from a state that a graph with other nodes, fields or tools has saved. Pass "
                f"a different `memory` name to run() for each graph. If you have only changed the graph, pass "
                f"memory={name!r}"
            )
            fail_if_new(self._task._attempt, library_fatal(message))

    def _may_be_other_unnamed_graph(self) -> bool:
        """All graphs of `create_agent` have the same nodes, so only their fields and tools tell them apart."""
        if self._graph.get_name() != _DEFAULT_GRAPH_NAME:
            return False

        loses_field = any(name not in self._graph.channels for name in self._saved_state.get("fields", ()))
        saved_tools = set(self._saved_state.get("tools", ()))
        tools = _tool_names(self._graph)
        return loses_field or bool(saved_tools and tools and saved_tools.isdisjoint(tools))

    @property
    def _node_names(self) -> list[str]:
        return [name for name in self._graph.nodes if name != START]

    @property
    def _has_earlier_messages(self) -> bool:
        """Whether the graph's saved state includes the earlier messages."""
        return self._name is not None and _collects_messages(self._graph)

    @property
    def upto(self) -> str | None:
        """The id of the turn that saved the state from which the graph starts."""
        return self._saved_state.get("upto")

    def skip(self) -> None:
        """Skips loading, for a run that began without any saved state."""
        self._is_loaded = True

    async def conversation(self) -> Object:
        """Returns the default input, which has the messages that the graph's state lacks."""
        self._turns = self._turns or await read_turns(self._task._attempt, after=self.upto)
        turns = _input_turns(self._task._attempt, self._turns)
        if not self._has_earlier_messages:
            return {"messages": self._history_of(turns).openai()}
        history = self._unseen_history(turns)
        # Model APIs reject a tool call that has no result.
        results = [
            {"role": "tool", "tool_call_id": id, "content": _NO_RESULT}
            for id in self._saved_state.get("open", ())
        ]
        return {"messages": [*results, *history.openai()]}

    def _history_of(self, turns: list[Turn]) -> History:
        return history_of(self._task._attempt, turns)

    def _unseen_history(self, unseen_turns: list[Turn]) -> History:
        *turns, current = unseen_turns
        earlier = [without_message(turn) if self._was_blocked(turn) else turn for turn in turns]
        exchanges = self._history_of(earlier).exchanges()
        if exchanges and exchanges[-1].role == "user" and exchanges[-1].text != NO_MESSAGE:
            # The previous user message has no answer, so insert a placeholder answer. Otherwise that message
            # would be merged with the current one, and a node that reads the last message would act on the
            # previous message again.
            earlier[-1] = {**earlier[-1], "parts": [{"type": "text", "text": _NO_ANSWER}]}
        return self._history_of([*earlier, current])

    def _was_blocked(self, turn: Turn) -> bool:
        return _failed_by_blocking(turn) or turn["id"] in self._saved_state.get("blocked", ())

    async def save(self, saver: Saver, state: Any) -> None:
        if self._name is None:
            return

        saved_state: GraphState = {
            "upto": self._task.id,
            "open": _open_calls(state),
            "nodes": self._node_names,
            "fields": _field_names(self._graph, state),
            "tools": _tool_names(self._graph),
        }
        if self._thread:
            saved_state["thread"] = self._thread
        self._task.keep({**saved_state, **saver.compact(), **self._files.state_fields()}, self._name)

    async def release_after_error(self, error: Exception) -> None:
        """Frees the memory name after an error, so the handler may run the graph again or finish without it."""
        self._names_in_use.discard(self._name or "")
        if type(error).__name__ != _BLOCKED_ERROR_TYPE:
            return
        # Another try would be blocked in the same way.
        make_fatal(error)
        if self._name is not None:
            saved_state = await self._task.state(self._name)
            self._task.keep(
                {**saved_state, "blocked": [*saved_state.get("blocked", ()), self._task.id]}, self._name
            )


async def subgraph_input(attempt: Attempt) -> Object:
    """Returns the default input of a graph that runs inside a node, and therefore has no memory."""
    turns = _input_turns(attempt, await read_turns(attempt, after=None))
    return {"messages": history_of(attempt, turns).openai()}


def _failed_by_blocking(turn: Turn) -> bool:
    return object_at(turn, "error").get("type") == _BLOCKED_ERROR_TYPE


def _is_refused(turn: Turn) -> bool:
    return failed_by_refusal(turn) or _failed_by_blocking(turn)


def _input_turns(attempt: Attempt, turns: list[Turn]) -> list[Turn]:
    """Hides the messages that the application has refused, or that have failed in `PIIMiddleware`."""
    turns = [without_message(turn) if _failed_by_blocking(turn) else turn for turn in turns]
    return _with_unchecked_moved(without_refused(attempt, turns, keeps_unread=True, is_refused=_is_refused))


def _with_unchecked_moved(turns: list[Turn]) -> list[Turn]:
    """Joins the unchecked messages of unfinished turns to the next turn that was not cancelled early.

    A graph's guardrail checks the last message, and may not have seen these yet. They then share the fate of the
    message that they have joined: they are hidden if it is refused, and shortened if its turn fails.
    """
    result: list[Turn] = []
    waiting: list[Message] = []
    for turn in turns:
        if _is_refused(turn) and not has_answer(turn):
            waiting = []
        elif was_cancelled_early(turn) and turn is not turns[-1]:
            if turn["message"]:
                waiting.append({"role": "user", "parts": turn["message"]["parts"]})
            turn = {**turn, "message": None}
        else:
            turn = {**turn, "context": [*(turn["context"] or []), *waiting]}
            waiting = []
        unanswered = [] if turn["status"] == "completed" else _unanswered_steering(turn)
        result.append({**turn, "parts": [part for part in turn["parts"] if part not in unanswered]})
        waiting += [{"role": "user", "parts": [part]} for part in unanswered]
    return result


def _unanswered_steering(turn: Turn) -> list[Part]:
    messages: list[Part] = []
    for part in turn["parts"]:
        if is_answer(part):
            messages.clear()
        elif part["type"] == "message" and "parent" not in part:
            messages.append(part)
    return messages


def _has_answers(input: Any) -> bool:
    """Returns whether an input contains its own history, which the saved state would duplicate."""
    messages = input.get("messages") if isinstance(input, Mapping) else input
    return isinstance(messages, list) and any(map(_is_answer, messages))


def _is_answer(message: Any) -> bool:
    match message:
        case AIMessage() | {"role": "assistant" | "ai"} | {"type": "ai"} | ("assistant" | "ai", _):
            return True
    return False


def _collects_messages(graph: Graph) -> bool:
    """Returns whether the graph's state keeps earlier messages.

    A state graph does so if its `messages` channel has a reducer. An entrypoint does so if it has a
    `previous` parameter.
    """
    if channel := graph.channels.get("messages"):
        return not isinstance(channel, LastValue | EphemeralValue | AnyValue)
    return any("previous" in getattr(node.bound, "func_accepts", ()) for node in graph.nodes.values())


def _has_own_fields(graph: Graph) -> bool:
    """Returns whether the graph's state has values that the next turn could get only from the saved state."""
    return any(
        name not in _RECOVERABLE_FIELDS
        and not isinstance(graph.channels[name], EphemeralValue | UntrackedValue)
        for name in graph.stream_channels_list
    )


def _field_names(graph: Graph, state: Any) -> list[str]:
    return [name for name in state if name in graph.channels] if isinstance(state, Mapping) else []


def _tool_names(graph: Graph) -> list[str]:
    tool_nodes = (node.bound for node in graph.nodes.values() if isinstance(node.bound, ToolNode))
    return [name for node in tool_nodes for name in node.tools_by_name]


def _open_calls(state: Any) -> list[str | None]:
    """Returns the ids of the last AI message's tool calls that have no result.

    For example, calls get no result if a person refuses to continue at an `interrupt_before`.
    """
    answered = set()
    for _, message in reversed(messages_in(state)):
        if not isinstance(message, ToolMessage):
            calls = message.tool_calls if isinstance(message, AIMessage) else []
            return [call["id"] for call in calls if call["id"] not in answered]
        answered.add(message.tool_call_id)
    return []
