"""The asyncio client, which submits tasks and reads their results.

`AsyncClient` submits a task and returns an `AsyncTaskHandle`. The handle streams the task's output as
*parts*, such as a piece of text or a tool call. `AsyncConversation` represents a chat, in which each message
starts a task that is called a *turn*.
"""

from __future__ import annotations

import asyncio
import logging
import math
import uuid
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Generic, cast, overload

from .._messages.history import History
from .._rest.api import Api, path_of
from .._rest.attachments import Attachments, HistoryFiles
from .._rest.negotiator import Negotiator
from .._rest.schedules import declare, delete_schedule, list_schedules, schedule_request
from .._rest.settings import KeyFunction
from .._rest.submissions import applicable_submit_options, task_request, turn_request
from .._rest.targets import callee_of, with_provider_id
from .._rest.transfers import Destination, Transfers, handler_task_id
from .._rest.uploads import FileData
from .._shared.documents import StreamEvent, TaskView, Turn, part_of_chunk
from .._shared.encoding import to_json
from .._shared.errors import NotFound, Restarted, TaskFailed, Unauthorized
from .._shared.file_values import FileLike, StoredFile
from .._shared.marketplace import Target
from .._shared.option_names import check_option_names, checks_option_names
from .._shared.options import (
    SCHEDULE_OPTIONS,
    TURN_OPTIONS,
    Amounts,
    ScheduleOptions,
    SubmitOptions,
    Tags,
    TurnOptions,
)
from .._shared.parts import Part
from .._shared.values import Duration, Object, milliseconds, without_none
from .._typed.task_type import Input, Output, TaskType, Typed, decode_output, encode_input, resolve
from . import selection
from .channels import ChannelClient
from .marketplace import MarketplaceClient
from .queue_notices import QueueNotices
from .rules import Rule, UsageQuery, rule_request
from .selection import BulkAction, BulkResult, OpenQuestion, QuestionFilter, TaskFilter

if TYPE_CHECKING:
    from typing_extensions import Unpack

log = logging.getLogger("muster_agents")

# This sequence number is higher than that of any chunk. A reader that resumes from it skips all output, and
# receives only the event that ends the stream.
_AFTER_ALL_CHUNKS = str(2**53 - 1)


@checks_option_names
class AsyncTaskHandle(Generic[Output]):
    """The asyncio version of `TaskHandle`, returned by `AsyncClient.submit` and `AsyncClient.task`."""

    def __init__(self, api: Api, id: str, existed: bool = False, task_type: TaskType | None = None) -> None:
        """:meta private:"""
        self.id = id
        self.existed = existed
        """True if a task with the same idempotency `key` already existed.

        If `existed` is true, Muster created no new task, and the handle refers to the existing task.
        """
        self._api = api
        self._path = path_of("tasks", id)
        self._task_type = task_type
        self._queue_notices = QueueNotices(api, id)

    async def _events(self, route: str, after: str) -> AsyncGenerator[tuple[str, StreamEvent], None]:
        """Yields the events of the task's stream, and meanwhile logs why the task is queued or held."""
        with self._queue_notices.watching():
            async with aclosing(self._api.events(f"{self._path}/{route}", after)) as events:
                async for name, data in events:
                    yield name, data

    async def parts(self) -> AsyncGenerator[Part, None]:
        """Yields the parts of the task's output as they arrive.

        Each part has a sequence number, `seq`. Raises `TaskFailed` if the task fails or is cancelled.

        A `restart` part means that some earlier output is no longer valid, for example because a worker died. Its
        `keep_seq` field marks the end of the valid output. For example, if `keep_seq` is 7, discard the parts that you
        have already received with a `seq` of 8 or higher. Questions and their answers stay valid, so keep the parts of
        type `wait` or `answer`, whatever their `seq`.

        If the `restored` field of a `restart` part is true, the server was restored from a backup. In that case,
        discard all earlier parts.
        """
        stored_seq = 0
        yielded_seq = 0
        first_text_seq = math.inf
        # Parts that the server has already stored are buffered until all of them have been read. One of them
        # may be a `restart` part, which discards some of the earlier ones.
        buffered: list[Part] = []

        async with aclosing(self._events("stream?parts=true", "0")) as events:
            async for name, data in events:
                if name == "stream.joined":
                    if data["truncated"]:
                        raise NotFound(
                            "the task's stream has expired: call result() to get the task's result instead",
                            "stream_expired",
                        )
                    stored_seq = data["seq"]
                elif name == "stream.restart" and "restored" in data:
                    if yielded_seq > 0:
                        yield {"type": "restart", "keep_seq": 0, "restored": True}
                    buffered = []
                    yielded_seq = 0
                    first_text_seq = math.inf
                elif name == "stream.restart":
                    keep_seq = data["keep_seq"]
                    buffered = [
                        part
                        for part in buffered
                        if part["seq"] <= keep_seq or part["type"] in ("wait", "answer")
                    ]
                    if first_text_seq > keep_seq:
                        first_text_seq = math.inf
                    if yielded_seq > keep_seq:
                        yielded_seq = keep_seq
                        yield {"type": "restart", "keep_seq": keep_seq}
                elif name == "stream.chunk":
                    buffered.append(part_of_chunk(data))
                    if _is_answer_text(buffered[-1]):
                        first_text_seq = min(first_text_seq, data["seq"])
                    if data["seq"] >= stored_seq:
                        for part in buffered:
                            yield part
                        buffered = []
                        yielded_seq = data["seq"]
                elif name == "stream.error":
                    raise TaskFailed.of(data["error"])
                elif name == "stream.done":
                    if isinstance(data["result"], str) and first_text_seq == math.inf:
                        yield {"type": "text", "text": data["result"], "seq": yielded_seq}
                    return

    async def text_stream(self) -> AsyncGenerator[str, None]:
        """Yields the text of the answer as it arrives.

        Raises `Restarted` if a new attempt discards text that you already received, for example after a failed try.
        """
        text_seq = 0
        async with aclosing(self.parts()) as parts:
            async for part in parts:
                if part["type"] == "text" and _is_answer_text(part):
                    text_seq = part["seq"]
                    yield part["text"]
                elif part["type"] == "restart" and text_seq > part["keep_seq"]:
                    raise Restarted(
                        "a new attempt of the task restarted its output: discard the text "
                        "received so far, and read the stream again",
                        "restarted",
                    )

    async def result(self, timeout: Duration | None = None) -> Output:
        """Waits for the task to end, and returns the handler's result.

        Raises `TaskFailed` if the task fails or is cancelled. Raises `TimeoutError` if `timeout` expires first. The
        timeout does not cancel the task.
        """
        if timeout is not None:
            try:
                return await asyncio.wait_for(self.result(), milliseconds(timeout) / 1000)
            except asyncio.TimeoutError:
                message = f"task {self.id} has not ended yet: call result() again to keep waiting"
                reason = self._queue_notices.latest
                raise TimeoutError(f"{message}. {reason}" if reason else message) from None

        async with aclosing(self._events("stream", _AFTER_ALL_CHUNKS)) as events:
            async for name, data in events:
                if name == "stream.error":
                    raise TaskFailed.of(data["error"])
                if name == "stream.done":
                    break
        return cast(Output, decode_output(self._task_type, data["result"]))

    async def get(self) -> Object:
        """Returns the current state of the task, in the same format as the items of `Client.tasks`."""
        return dict(await self._api.request("GET", self._path))

    async def questions(self) -> list[Object]:
        """Returns the unanswered questions of the task and its child tasks."""
        return cast(list[Object], (await self._api.turn(self.id))["questions"])

    async def answer(self, id: str, value: Any) -> None:
        """Answers the question with this id."""
        await self._api.request(
            "POST", f"{self._path}/answers", {"answers": [{"question": id, "value": value}]}
        )

    async def send(self, text: str) -> None:
        """Sends a steering message, which is additional user input for a running task.

        If you call `send` while the handler is waiting in `task.ask`, your text answers the question. If several
        questions are open, the text is rejected.

        In a conversation, an unread message becomes the next turn. Otherwise, a message that arrives while the handler
        runs and stays unread causes the warning `message_unread`.
        """
        body = {"content": text, "idempotency_key": uuid.uuid4().hex}
        await self._api.request("POST", f"{self._path}/messages", body)

    async def notify(self, name: str, body: Any = None, *, key: str | None = None) -> None:
        """Sends an event to the task.

        Muster stores the event until the handler receives it. Pass an idempotency `key` to make the call safe to
        repeat. Reusing a key with a different body fails with `idempotency_mismatch`.
        """
        await self._api.request("POST", f"{self._path}/events", selection.event_request(name, body, key))

    async def cancel(self, *, descendants: bool = False) -> None:
        """Cancels the task and its open descendants, also below a completed child.

        If the task itself has completed, pass `descendants=True` to cancel the background tasks that it left running.
        """
        body = without_none(descendants=descendants or None, idempotency_key=uuid.uuid4().hex)
        await self._api.request("POST", f"{self._path}/cancel", body)

    async def retry(self, from_step: str | int | None = None) -> AsyncTaskHandle[Output]:
        """Retries a failed or cancelled task as a new task, which reuses the results of completed steps.

        To repeat completed steps, set `from_step` to the first step that should run again. Pass "start" to repeat all
        steps. With `from_step`, you can also retry a held task.
        """
        body = without_none(**{"from": from_step}, idempotency_key=uuid.uuid4().hex)
        task = await self._api.request("POST", f"{self._path}/retry", body)
        return AsyncTaskHandle(self._api, task["id"], task_type=self._task_type)

    async def latest(self) -> AsyncTaskHandle[Output]:
        """Returns the handle of the task's newest retry, or of the task itself if it has no retry.

        For example, submitting the `key` of a failed task returns that task. `latest` then leads to its retry.
        """
        task: TaskView = await self._api.request("GET", self._path)
        return AsyncTaskHandle(self._api, task.get("latest_retry", self.id), task_type=self._task_type)

    async def usage(self) -> Object:
        """Returns the task's usage as `{own, tree, steps, budget}`.

        The `own` field is the usage of this task alone. The `tree` field also includes the task's descendants. The
        `steps` field lists the usage by step name. The amounts are decimal strings.
        """
        return dict(await self._api.request("GET", f"{path_of('tasks', self.id)}/usage"))

    async def set_budget(self, budget: Amounts) -> None:
        """Changes the task's budget, as in `{"cost": "2.00"}`. Limits that you omit do not change."""
        await self._api.request("PUT", f"{self._path}/budget", {"budget": to_json(dict(budget))})

    async def steps(self) -> list[Object]:
        """Returns the steps, questions, child task calls and sleeps that the task has recorded so far.

        `steps()` does not return the recorded results, such as a step's return value.
        """
        return await self._api.items(f"{self._path}/steps")


def _new_handle(
    api: Api, task: TaskView, options: Mapping[str, Any], task_type: TaskType | None
) -> AsyncTaskHandle:
    # Report `existed` only if the caller chose the idempotency key. A key that the library generated is new,
    # so the task can already exist only because the library sent this request twice.
    return AsyncTaskHandle(api, task["id"], bool(options.get("key") and task.get("existed")), task_type)


def _is_answer_text(part: Part) -> bool:
    return part["type"] == "text" and part["text"] != "" and "parent" not in part


@checks_option_names
class AsyncConversation:
    """The asyncio version of `Conversation`, returned by `AsyncClient.conversation`."""

    def __init__(self, api: Api, name: str, user: str | None) -> None:
        """:meta private:"""
        self.name = name
        self._api = api
        self._path = path_of("conversations", name)
        self._user = user

    @overload
    async def send(
        self, message: Input, target: Typed[Input, Output], **options: Unpack[TurnOptions]
    ) -> AsyncTaskHandle[Output]: ...

    @overload
    async def send(
        self, message: Any, target: str | None = None, **options: Unpack[TurnOptions]
    ) -> AsyncTaskHandle[Any]: ...

    async def send(
        self, message: Any, target: str | Typed | None = None, **options: Unpack[TurnOptions]
    ) -> AsyncTaskHandle:
        """Sends a message as a new turn, and returns the handle of that turn's task.

        The message can be a string or a dict with a `parts` list. If the target declares an input type, pass a value of
        that type. If you omit `target`, the message goes to the same capability or agent as the previous turn.
        """
        return await self._add_turn("message", message, target, options)

    @overload
    async def instruct(
        self, instruction: Input, target: Typed[Input, Output], **options: Unpack[TurnOptions]
    ) -> AsyncTaskHandle[Output]: ...

    @overload
    async def instruct(
        self, instruction: Any, target: str | None = None, **options: Unpack[TurnOptions]
    ) -> AsyncTaskHandle[Any]: ...

    async def instruct(
        self, instruction: Any, target: str | Typed | None = None, **options: Unpack[TurnOptions]
    ) -> AsyncTaskHandle:
        """Adds a turn whose message is hidden from the end user, who sees only the answer.

        The turn starts after all unfinished turns have ended.
        """
        return await self._add_turn("instruction", instruction, target, options)

    async def _add_turn(
        self, field: str, message: Any, target: str | Typed | None, options: Mapping[str, Any]
    ) -> AsyncTaskHandle:
        check_option_names("a turn", options, {*TURN_OPTIONS, "target"})
        body = await with_provider_id(self._api, turn_request(field, message, target, options))
        turn = await self._api.request("POST", f"{self._path}/turns", body, external_client=self._user)
        return _new_handle(self._api, turn, options, None if target is None else resolve(target)[1])

    async def turns(self) -> list[Object]:
        """Returns all turns, oldest first. The list is empty if no message has been sent yet."""
        return cast(list[Object], await self._turns())

    async def _turns(self, **query: Any) -> list[Turn]:
        try:
            return await self._api.turns(f"{self._path}/turns", external_client=self._user, **query)
        except NotFound as error:
            if error.code != "not_found":
                raise
            return []

    async def history(self, *, files: HistoryFiles = "content") -> History:
        """Returns the messages that the end user can see.

        Hidden messages, such as those sent with `instruct`, are omitted. The answers to hidden messages are included.
        """
        attachments = Attachments(Transfers(self._api), files)
        turns = await self._turns(files="reference", charsets=True)
        visible: list[Turn] = [
            {**turn, "message": None} if turn.get("is_instruction") else turn for turn in turns
        ]
        return History.of(await attachments.load_turns(visible))

    async def rename(self, title: str) -> None:
        """Sets the title of the conversation. A title can have at most 200 characters."""
        await self._api.request("PATCH", self._path, {"title": title}, external_client=self._user)

    async def stop(self, *, descendants: bool = False) -> None:
        """Cancels all unfinished turns.

        Set `descendants` to also cancel the background tasks that any turn started.
        """
        body = without_none(descendants=descendants or None)
        await self._api.request("POST", f"{self._path}/stop", body, external_client=self._user)

    async def delete(self) -> None:
        """Stops the conversation, and erases its content.

        Logs a warning if other owners' agents keep child tasks of the conversation's turns.
        """
        removed = await self._api.request("DELETE", self._path, external_client=self._user)
        if sellers := removed.get("remaining_with_sellers"):
            log.warning(
                "A conversation was deleted, but other owners' agents keep child tasks that may contain its "
                "content. Ask their owners to delete those tasks. The agents are: %s",
                ", ".join(sellers),
            )


@checks_option_names
class AsyncClient(MarketplaceClient, ChannelClient):
    """The asyncio version of `Client`, which submits tasks and reads their results.

    The default URL is `MUSTER_URL`. The default key is `MUSTER_CLIENT_KEY`, or `MUSTER_KEY` if that is not set. These
    variables are read from the environment or from `./.env`.

    `key` can also be a sync or async function that returns a key. The client calls the function for each request and
    stream, and calls it again if the server rejects the key.
    """

    def __init__(
        self, url: str | None = None, key: str | KeyFunction | None = None, *, signing_key: str | None = None
    ) -> None:
        self._api = Api(url, key, "MUSTER_CLIENT_KEY", "MUSTER_KEY")
        self._negotiator = Negotiator(self._api, signing_key)
        self.url = self._api.url
        """The URL of the Muster server."""

    @overload
    async def submit(
        self,
        target: Typed[Input, Output],
        input: Input,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> AsyncTaskHandle[Output]: ...

    @overload
    async def submit(
        self,
        target: Target,
        input: Any = None,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> AsyncTaskHandle[Any]: ...

    async def submit(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> AsyncTaskHandle:
        """Submits a task and returns its handle.

        The target can be a capability name, an agent, a deal, or a `TaskType`. You can also pass a handler function
        that declares its input type.
        """
        callee = callee_of(target, options)
        name = callee.name
        task_type = callee.task_type
        task_options = applicable_submit_options(callee.options, is_turn=conversation is not None)
        if conversation is not None:
            return await self.conversation(conversation, user).send(input, task_type or name, **task_options)
        encoded = encode_input(task_type, input) if task_type else to_json(input)
        body = task_request(
            name, encoded, {"external_client": user, **task_options}, is_typed=bool(task_type)
        )
        task = await self._api.request("POST", "/api/v1/tasks", await with_provider_id(self._api, body))
        return _new_handle(self._api, task, options, task_type)

    def task(self, id: str, target: Typed[Input, Output] | None = None) -> AsyncTaskHandle[Output]:
        """Returns a handle for an existing task.

        To convert the task's JSON result to its declared output type, pass the `TaskType` or the handler function as
        `target`.
        """
        return AsyncTaskHandle(self._api, id, task_type=resolve(target)[1] if target else None)

    def conversation(self, name: str, user: str | None = None) -> AsyncConversation:
        """Returns a handle for the named conversation.

        Muster creates the conversation when you send its first message.

        Pass `user` to access a conversation of that end user. Otherwise, the conversation belongs to the client.
        """
        return AsyncConversation(self._api, name, user)

    async def conversations(
        self, user: str | None = None, search: str | None = None, *, limit: int | None = None
    ) -> list[Object]:
        """Returns up to `limit` conversations, most recently active first.

        Without `limit`, you get at most 100, and a warning is logged if there are more.

        Pass `user` to list the conversations of that end user instead of the client's conversations. Pass `search` to
        list only conversations whose title contains every search word.
        """
        return await self._api.newest_items(
            "/api/v1/conversations", limit, "conversations", external_client=user, search=search
        )

    async def upload(
        self, data: FileData, name: str | None = None, media_type: str | None = None
    ) -> StoredFile:
        """Uploads bytes, a string, a `Path` or a stream as a file.

        Pass the object that `upload` returns in the `files` option or in the input of a task. The file expires after
        one day if no task uses it.
        """
        return await Transfers(self._api).upload(data, name, media_type)

    def _downloads(self) -> Transfers:
        """A task's input may name another client's file, so a handler reads only the files of its task."""
        return Transfers(self._api, handler_task_id.get())

    async def read(self, file: FileLike) -> bytes:
        """Returns the content of a stored file or a `data:` URL. External URLs are rejected.

        Inside a handler, the client can read only the files of the handler's task.
        """
        return await self._downloads().read(file)

    def read_stream(self, file: FileLike) -> AsyncGenerator[bytes, None]:
        """Yields the content of a stored file or a `data:` URL in chunks."""
        return self._downloads().read_stream(file)

    async def download(self, file: FileLike, path: Destination) -> None:
        """Downloads a file to `path`. The write is atomic, so a failed download does not leave a partial file."""
        await self._downloads().download(file, path)

    async def file_url(self, file: FileLike, *, expires_in: Duration | None = None) -> str:
        """Returns a signed URL for downloading the file without a key.

        By default, the URL is valid for one hour. If the file is not stored in Muster, its URL is returned unchanged.
        """
        return await self._downloads().url(file, expires_in)

    async def tasks(
        self, *, limit: int | None = None, descendants: bool = False, **filter: Unpack[TaskFilter]
    ) -> list[Object]:
        """Returns up to `limit` tasks that match a filter, newest first.

        Without `limit`, you get at most 100, and a warning is logged if there are more.

        Set `descendants` to include child tasks at any depth.
        """
        query = selection.filter_fields(filter)
        return await self._api.newest_items(
            "/api/v1/tasks", limit, "tasks", **query, descendants=descendants or None
        )

    async def questions(self, **filter: Unpack[QuestionFilter]) -> list[OpenQuestion]:
        """Returns the questions that are waiting for an answer from your staff.

        For example, a handler asks your staff when it calls `task.ask(prompt, to="owner")`. End users cannot
        answer such a question.

        The list includes questions from this client's tasks and from their descendants. It also includes the
        questions that your workers have asked with `to="provider"`. The questions of the newest task come first.
        """
        query = selection.filter_fields(filter, QuestionFilter.__optional_keys__)
        return await self._api.items("/api/v1/questions", **query)

    async def bulk(
        self,
        action: BulkAction,
        *,
        question: str | None = None,
        value: Any = ...,
        dry_run: bool = False,
        on_progress: Callable[[BulkResult], object] | None = None,
        **filter: Unpack[TaskFilter],
    ) -> BulkResult:
        """Retries, cancels, releases or answers every task of this client that matches the filter.

        It is safe to call `bulk` again with the same arguments.

        The "retry" action skips child tasks and tasks that already have a retry. It includes cancelled tasks only if
        you pass `status="cancelled"`.

        For the "answer" action, `question` is the id of the question and `value` is the answer. Set `dry_run` to
        count the matching tasks without changing them. `on_progress` is called after every 100 tasks.
        """
        request: Object = {"action": action, "question": question}
        if value is not ...:
            request["value"] = value
        return await selection.bulk(self._api, request, filter, dry_run, on_progress)

    async def notify(self, tags: Tags, name: str, body: Any = None, *, key: str | None = None) -> int:
        """Sends an event to this client's tasks that have the given tags, and returns the number of recipients.

        The event goes to unfinished tasks. If a matching task has failed and has not been retried, Muster saves the
        event. When you retry that task, the retry receives the event.

        Pass an idempotency `key` to make the call safe to repeat.

        If Muster cannot deliver the event to one task, the other tasks still receive it. The call then raises
        `Conflict` with the reason.
        """
        return await selection.notify(self._api, tags, selection.event_request(name, body, key))

    async def rule(self, name: str, **rule: Unpack[Rule]) -> Object:
        """Creates or replaces a rule, which is a limit on tasks, such as how many can run at once.

        The rule belongs to the account that owns this client. The result contains the rule and shows how much of each
        limit is in use.
        """
        return await declare(self._api, path_of("rules", name), rule_request(rule))

    async def rules(self) -> list[Object]:
        """Returns all rules of the account that owns this client, including the current usage of each rule."""
        return list(await self._api.request("GET", "/api/v1/rules"))

    async def delete_rule(self, name: str) -> None:
        """Deletes the named rule. Does nothing if the rule does not exist."""
        try:
            await self._api.request("DELETE", path_of("rules", name))
        except NotFound as error:
            if error.code != "not_found":
                raise

    async def schedule(
        self,
        name: str,
        target: str | Typed,
        input: Any = None,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[ScheduleOptions],
    ) -> Object:
        """Creates or replaces a schedule, and returns the schedule with its upcoming run times (`next_times`).

        If you replace a schedule and keep the same timing options, the time of the next run stays the same. The
        exception is `after`, whose delay starts again.

        If you pass `conversation`, each run adds a turn to that conversation. The input becomes the turn's message.
        The end user sees the answer, but not the message.
        """
        check_option_names("a schedule", options, {*SCHEDULE_OPTIONS, "conversation", "user"})
        body = schedule_request(target, input, conversation, options)
        return await declare(self._api, path_of("schedules", name), body, user)

    async def schedules(self, *, user: str | None = None) -> list[Object]:
        """Returns the client's schedules, sorted by name.

        Pass `user` to list the schedules of that end user instead. Each schedule includes its `next_times` and its
        recent `runs`.
        """
        return await list_schedules(self._api, "/api/v1/schedules", user)

    async def get_schedule(self, name: str, *, user: str | None = None) -> Object:
        """Returns the named schedule. Pass `user` if the schedule belongs to an end user."""
        return dict(await self._api.request("GET", path_of("schedules", name), external_client=user))

    async def pause_schedule(self, name: str, *, user: str | None = None) -> Object:
        """Pauses a schedule. The schedule stays paused even if you call `schedule` again with the same name."""
        return await self._set_paused(name, user, {"paused": True})

    async def resume_schedule(self, name: str, *, user: str | None = None) -> Object:
        """Resumes a paused schedule."""
        return await self._set_paused(name, user, {"paused": False})

    async def _set_paused(self, name: str, user: str | None, patch: Object) -> Object:
        return dict(await self._api.request("PATCH", path_of("schedules", name), patch, external_client=user))

    async def run_schedule(self, name: str, *, user: str | None = None) -> Object:
        """Runs a schedule immediately, even if it is paused.

        `run_schedule` returns a dict with an `outcome` field. If the schedule created a task, the `task_id` field
        contains the task's id. Otherwise, the `reason` field explains why no task was created.
        """
        path = f"{path_of('schedules', name)}/run"
        body = {"idempotency_key": uuid.uuid4().hex}
        return dict(await self._api.request("POST", path, body, external_client=user))

    async def delete_schedule(self, name: str, *, user: str | None = None) -> bool:
        """Deletes a schedule, and returns whether it existed. Tasks that the schedule already started keep running."""
        return await delete_schedule(self._api, path_of("schedules", name), user)

    async def usage(self, **query: Unpack[UsageQuery]) -> list[Object]:
        """Returns usage totals for the account that owns this client.

        Each total has the form `{at, value, amounts}`, where `amounts` contains the usage. If some totals may be too
        low, this method logs a warning.

        For example, `usage(per="org", every="day")` returns one total for each organisation and day. In each
        total, `at` is the start of the day, and `value` is the organisation, such as "acme".
        """
        fields = selection.filter_fields(query, UsageQuery.__optional_keys__)
        response = await self._api.get_envelope("/api/v1/usage", **fields)
        if response.get("incomplete"):
            log.warning(
                "The usage totals may be too low, because Muster no longer has the details of some usage on these days."
            )
        return list(response["data"])

    async def user_token(
        self,
        user: str,
        targets: Sequence[str],
        *,
        claims: Object | None = None,
        tags: Tags | None = None,
        expires_in: Duration = 3600,
    ) -> str:
        """Creates a short-lived token that lets an end user's browser chat with the given targets.

        Each target is a capability name or an agent id. If you pass `tags`, Muster adds those tags to every task that
        is submitted with the token.
        """
        seconds = milliseconds(expires_in) // 1000
        body = without_none(
            peerId=user, targets=targets, metadata=claims, tags=to_json(tags), expiresInSec=seconds
        )

        try:
            return str((await self._api.request("POST", "/v1/tokens", body))["token"])
        except Unauthorized as error:
            if error.code == "unauthenticated":
                raise
            advice = (
                "This key is not allowed to create end-user tokens. Use the key that `muster init` "
                "creates. If you set up the app yourself, use the agent key of your backend."
            )
            raise Unauthorized(f"{advice} The server responded: {error}", error.code) from error

    async def close(self) -> None:
        """Closes the client's connections."""
        await self._api.close()

    async def __aenter__(self) -> AsyncClient:
        """Supports `async with`. The client is closed when the block exits."""
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
