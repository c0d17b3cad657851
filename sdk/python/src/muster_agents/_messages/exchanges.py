"""Rearranges a conversation's history into the order that the strictest model providers require.

There is at most one system message, and it comes first. Then the user and the assistant alternate, beginning
with the user. The assistant may call tools before it answers. Each call must have a unique id and a result.
Each rearranged message is represented by an `Exchange`.

A message that may have made a model fail is called *suspect*. Its files and long texts are shortened, so that
later turns do not fail in the same way.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from .._shared.class_paths import pin_class_paths
from .._shared.file_values import referenced_id
from .._shared.parts import Part, ToolCallPart
from .._shared.values import Object, as_text
from .files import CUT_FILE_NOTE, Decoder, File, decode_as_stated, without_files
from .reasoning import Reasoning, is_reasoning, object_at

NO_MESSAGE = "[No message]"
_NO_ANSWER = "[No answer]"
_NO_RESULT = "[No result]"
_SYSTEM_ROLES = ("system", "developer")
# Limits for tool call ids and tool names that suit both providers. The characters are those that Anthropic
# allows, and the lengths are those that OpenAI allows.
_CALL_ID = re.compile(r"[A-Za-z0-9_-]{1,40}")
_NAME_CHARS_MAX = 64
# A message is suspect if it may have made a model fail. In such a message, content over this length is
# shortened. The length is in characters for a text, and in bytes for a file.
_SUSPECT_LENGTH_MAX = 32 * 1024
# Matches any character that is not white space in Python, TypeScript or Rust.
_VISIBLE = re.compile(r"[^\s\ufeff]")


@dataclass(frozen=True)
class ListStyle:
    """The details of a message list that depend on the format of the task's records."""

    decode: Decoder = decode_as_stated
    has_denial_reasons: bool = True
    # Whether the files in a list for the AI SDK have names.
    has_file_names: bool = True


@dataclass
class ToolCall:
    part: ToolCallPart
    id: str
    result: str = _NO_RESULT
    is_error: bool = True
    has_result: bool = False

    @property
    def name(self) -> str:
        return re.sub(r"[^A-Za-z0-9_-]", "_", self.part.get("name", "")[:_NAME_CHARS_MAX]) or "tool"

    @property
    def arguments(self) -> Object:
        return self._parsed_arguments() or {}

    @property
    def has_lost_arguments(self) -> bool:
        """Whether the tool succeeded with arguments that no model API accepts."""
        if self.is_error or _is_blank(self.part.get("arguments", "")):
            return False
        return self._parsed_arguments() is None

    def _parsed_arguments(self) -> Object | None:
        try:
            arguments = json.loads(self.part.get("arguments", ""))
            # Python parses NaN and unpaired surrogates, which cannot be sent in a request.
            json.dumps(arguments, ensure_ascii=False, allow_nan=False).encode()
        except (ValueError, RecursionError):
            # A turn that was stopped may end in the middle of the arguments.
            return None
        return arguments if isinstance(arguments, dict) else None

    def end(self, result: Mapping[str, object], decode: Decoder, on_left_out: Callable[[], None]) -> None:
        error = "denied" if result.get("denied") else result.get("error")
        text = as_text(without_files(result.get("output") if error is None else error, decode, on_left_out))
        self.has_result = True
        self.is_error = error is not None
        # Anthropic rejects an error result that has no text.
        self.result = "error" if self.is_error and _is_blank(text) else text


@dataclass
class Exchange:
    """One message in a form that every provider accepts, together with the results of its tool calls."""

    role: str
    paragraphs: list[str] = field(default_factory=list)
    files: list[File] = field(default_factory=list)
    calls: list[ToolCall] = field(default_factory=list)
    reasoning: Reasoning = field(default_factory=Reasoning)

    @property
    def text(self) -> str:
        return "\n\n".join(paragraph for paragraph in self.paragraphs if not _is_blank(paragraph))

    @property
    def is_empty(self) -> bool:
        return not (self.files or self.calls) and all(map(_is_blank, self.paragraphs))

    def trim_end(self) -> None:
        text = self.text
        end = len(text)
        while end and _is_blank(text[end - 1]):
            end -= 1
        self.paragraphs = [text[:end]]

    def extend(self, later: "Exchange") -> None:
        self.paragraphs += later.paragraphs
        self.files += later.files
        self.calls += later.calls
        self.reasoning.parts += later.reasoning.parts
        self.reasoning.deltas += later.reasoning.deltas


def exchanges_of(
    messages: list[Object],
    suits: Callable[[File], bool],
    style: ListStyle,
    on_shortened: Callable[[], None] | None = None,
    wants_references: bool = False,
) -> list[Exchange]:
    """Converts messages into exchanges. A file for which `suits` returns false is replaced with text.

    `on_shortened` is called if the exchanges omit part of a text, a file or a tool call. With
    `wants_references`, a stored file that was not loaded does not count as omitted.
    """
    reader = _ExchangeBuilder(suits, style, wants_references)
    for number, message in enumerate(messages, 1):
        reader.read(message, is_last=number == len(messages))

    calls = (call for exchange in reader.exchanges for call in exchange.calls)
    if on_shortened and (reader.is_shortened or any(call.has_lost_arguments for call in calls)):
        on_shortened()

    exchanges = [
        exchange for exchange in reader.exchanges if exchange.role == "user" or not exchange.is_empty
    ]
    if not exchanges:
        return []

    system = [exchange for exchange in exchanges if exchange.role in _SYSTEM_ROLES]
    for later in system[1:]:
        system[0].extend(later)
    others = [exchange for exchange in exchanges if exchange.role not in _SYSTEM_ROLES]
    return system[:1] + _alternating(others)


def _alternating(exchanges: list[Exchange]) -> list[Exchange]:
    result = [Exchange("user")]
    for exchange in exchanges:
        if result[-1].calls and exchange.role == "user":
            result.append(Exchange("assistant", [_NO_ANSWER]))
        if result[-1].role == exchange.role and not result[-1].calls:
            result[-1].extend(exchange)
        else:
            result.append(exchange)
    return [Exchange("user", [NO_MESSAGE]) if exchange.is_empty else exchange for exchange in result]


class _ExchangeBuilder:
    """Splits messages into exchanges, and attaches each tool result to its call."""

    def __init__(self, suits: Callable[[File], bool], style: ListStyle, wants_references: bool) -> None:
        self.exchanges: list[Exchange] = []
        self.is_shortened = False
        self._suits = suits
        self._wants_references = wants_references
        self._style = style
        # Whether the last exchange belongs to the message that is being read.
        self._is_open = False
        # Whether the next text is appended to the last paragraph of the last exchange, instead of starting a
        # new paragraph.
        self._is_in_text = False
        self._is_suspect = False
        # Maps each tool call id to the exchange that contains the call. Some models reuse ids in every reply,
        # so the newest exchange with that id is kept.
        self._callers: dict[str, Exchange] = {}
        # The ids of the tool calls that the client was asked to run, by question id.
        self._client_calls: dict[str, str] = {}
        # The ids of the tool calls that need approval, by question id.
        self._approvals: dict[str, str] = {}
        # The reasons for which calls were denied, by call id.
        self._denial_reasons: dict[str, str] = {}
        self._used_call_ids: set[str] = set()

    def read(self, message: Object, is_last: bool) -> None:
        role = message["role"] if message["role"] in (*_SYSTEM_ROLES, "assistant", "tool") else "user"
        self._is_open = False
        self._is_suspect = message.get("suspect") is True and role not in _SYSTEM_ROLES
        for part in message["parts"]:
            # This part is the output of delegated work, such as a child task.
            if "parent" in part:
                continue
            self._read_tools(part)
            if role != "tool":
                self._read_content(role, part, is_last)

        if role == "tool" and message["text"]:
            self._add_result("", {"output": message["text"]})
        # Forget the calls that have a result, because a later message must not replace that result.
        self._callers = {
            id: caller
            for id, caller in self._callers.items()
            if any(call.part["id"] == id and not call.has_result for call in caller.calls)
        }

    def _read_content(self, role: str, part: Part, is_last: bool) -> None:
        if part["type"] == "text":
            self._add_text(role, part.get("text", ""))
        elif part["type"] == "message" and not _is_blank(text := part.get("text", "")):
            self._add_paragraph("user", text)
        elif part["type"] == "data" and (role != "assistant" or part["name"] == "output"):
            self._add_paragraph(role, as_text(part["data"]))
        elif part["type"] == "file":
            self._add_file(role, File.of(part, is_last))
        elif part["type"] == "reasoning" and role == "assistant":
            self._exchange_for_content(role).reasoning.add(part)
        elif part["type"] == "raw" and role == "user" and part["protocol"] in ("openai", "ag-ui"):
            # These protocol endpoints store an attachment without a URL as a raw part.
            self._add_paragraph(role, "[Attachment, not shown]")
            self.is_shortened = True
        elif part["type"] == "raw" and role == "assistant" and part["protocol"] == "openai":
            delta = object_at(part, "event", "delta")
            if is_reasoning(delta):
                self._exchange_for_call().reasoning.deltas.append(delta)

    def _read_tools(self, part: Part) -> None:
        if part["type"] == "tool_call":
            self._add_call(part)
        elif part["type"] == "tool_result":
            reason = self._denial_reasons.pop(part["call"], None) if self._style.has_denial_reasons else None
            self._add_result(
                part["call"], {"error": f"denied: {reason}"} if reason and part.get("denied") else part
            )
        # A `wait` part lists the questions that the task asked, and an `answer` part answers one of them. A
        # question may ask the client to run or approve a tool call.
        elif part["type"] == "wait" and isinstance(part.get("questions"), list):
            for question in map(object_at, part["questions"]):
                id = question.get("id")
                call = question.get("call")
                kind = question.get("kind")
                is_own = kind in ("tool", "approval") and question.get("task_id") is None
                if is_own and isinstance(id, str) and isinstance(call, str):
                    calls_by_question = self._client_calls if kind == "tool" else self._approvals
                    calls_by_question[id] = call
        elif part["type"] == "answer" and isinstance(question_id := part.get("question"), str):
            if question_id in self._client_calls:
                self._add_result(
                    self._client_calls.pop(question_id),
                    {"output": part.get("value"), "error": part.get("error")},
                )
            if (call := self._approvals.pop(question_id, None)) is not None and isinstance(
                part.get("reason"), str
            ):
                self._denial_reasons[call] = part["reason"]

    def _open_exchange(self, role: str) -> Exchange | None:
        return self.exchanges[-1] if self._is_open and self.exchanges[-1].role == role else None

    def _begin(self, role: str) -> Exchange:
        self.exchanges.append(Exchange(role))
        self._is_open = True
        self._is_in_text = False
        return self.exchanges[-1]

    def _exchange_for_content(self, role: str) -> Exchange:
        """Returns the exchange to add content to. Providers require the content to come before the tool calls."""
        last = self._open_exchange(role)
        return last if last and not last.calls else self._begin(role)

    def _exchange_for_call(self) -> Exchange:
        """Returns the exchange to add a tool call to. A call that follows a result belongs to a new reply."""
        last = self._open_exchange("assistant")
        return last if last and not any(call.has_result for call in last.calls) else self._begin("assistant")

    def _shorten_if_suspect(self, text: str) -> str:
        """Keeps only the start and the end of a long text in a suspect message."""
        if not self._is_suspect or len(text) <= _SUSPECT_LENGTH_MAX:
            return text
        self.is_shortened = True
        half = _SUSPECT_LENGTH_MAX // 2
        return f"{text[:half]} […] {text[-half:]}"

    def _add_paragraph(self, role: str, text: str) -> None:
        self._exchange_for_content(role).paragraphs.append(self._shorten_if_suspect(text))
        self._is_in_text = False

    def _add_file(self, role: str, file: File) -> None:
        is_attachment = role == "user" and self._suits(file)
        self._is_in_text = False
        if is_attachment and not self._is_suspect:
            self._exchange_for_content(role).files.append(file)
            return

        full_text = file.as_text(decode=self._style.decode)
        text = file.as_text(_SUSPECT_LENGTH_MAX, decode=self._style.decode) if self._is_suspect else full_text
        is_left_out = role == "user" and text == file.note and self._is_missed(file)
        self.is_shortened |= is_attachment or is_left_out or text != full_text or text.endswith(CUT_FILE_NOTE)
        self._exchange_for_content(role).paragraphs.append(text)

    def _is_missed(self, file: File) -> bool:
        """Returns whether a handler would expect the model to see this file of the user's."""
        return file.is_meant_for_model and not (self._wants_references and referenced_id(file.link or ""))

    def _add_text(self, role: str, text: str) -> None:
        # Ignore blank text after a tool call, because some models write a line break between parallel calls.
        if (last := self._open_exchange(role)) and last.calls and _is_blank(text):
            return
        paragraphs = self._exchange_for_content(role).paragraphs
        if self._is_in_text:
            text = paragraphs.pop() + text
        paragraphs.append(self._shorten_if_suspect(text))
        self._is_in_text = True

    def _add_call(self, part: ToolCallPart) -> None:
        id = part["id"]
        number = len(self._used_call_ids)
        while id in self._used_call_ids or not _CALL_ID.fullmatch(id):
            # The id has nine letters and digits, which is the only format that Mistral accepts.
            id = f"call{number:05}"
            number = number + 1
        self._used_call_ids.add(id)
        caller = self._exchange_for_call()
        self._callers[part["id"]] = caller
        caller.calls.append(ToolCall(part, id))

    def _note_left_out(self) -> None:
        self.is_shortened = True

    def _add_result(self, id: str, result: Mapping[str, object]) -> None:
        if id not in self._callers:
            # No API accepts a result without a call, so invent a call. Putting the result into a user message
            # instead could make the model treat it as an instruction.
            self._add_call({"type": "tool_call", "id": id})
        calls = [call for call in self._callers[id].calls if call.part["id"] == id]
        answered_call = next((call for call in calls if not call.has_result), calls[-1])
        answered_call.end(result, self._style.decode, self._note_left_out)
        answered_call.result = self._shorten_if_suspect(answered_call.result)


def _is_blank(text: str) -> bool:
    return not _VISIBLE.search(text)


pin_class_paths(__name__, "muster_agents._exchanges")
