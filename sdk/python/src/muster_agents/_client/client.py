"""Submits tasks and reads their answers, with asyncio."""

from __future__ import annotations

import asyncio
import math
import uuid
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Generic, cast, overload

from .._messages.history import History
from .._rest.api import Api, path_of
from .._rest.attachments import Attachments, HistoryFiles
from .._rest.schedules import declare, delete_schedule, list_schedules, schedule_request
from .._rest.settings import KeyFunction
from .._rest.submissions import task_request, turn_request
from .._rest.targets import callee_of, with_provider_id
from .._rest.transfers import Destination, Transfers
from .._rest.uploads import FileData
from .._shared.documents import TaskView, Turn, part_of_chunk
from .._shared.encoding import to_json
from .._shared.errors import NotFound, Restarted, TaskFailed, Unauthorized
from .._shared.file_values import FileLike, StoredFile
from .._shared.marketplace import Target
from .._shared.options import Amounts, ScheduleOptions, SubmitOptions, Tags, TurnOptions
from .._shared.parts import Part
from .._shared.values import Duration, Object, milliseconds, without_none
from .._typed.task_type import Input, Output, TaskType, Typed, decode_output, encode_input, resolve
from . import selection
from .marketplace import MarketplaceClient
from .rules import Rule, UsageQuery, rule_request
from .selection import BulkAction, BulkResult, OpenQuestion, QuestionFilter, TaskFilter

if TYPE_CHECKING:
    from typing_extensions import Unpack

# A reader that resumes here gets only the stream's end.
_AFTER_ALL_CHUNKS = str(2**53 - 1)


class AsyncTaskHandle(Generic[Output]):
    """`TaskHandle` for asyncio. `AsyncClient.submit` and `AsyncClient.task` give one."""

    def __init__(self, api: Api, id: str, existed: bool = False, task_type: TaskType | None = None) -> None:
        """:meta private:"""
        self.id = id
        self.existed = existed
        """Whether its submission had a `key` that Muster knew, and so made no new task."""
        self._api = api
        self._path = path_of("tasks", id)
        self._task_type = task_type

    async def parts(self) -> AsyncGenerator[Part, None]:
        """The parts as they come, each with its `seq`. Raises `TaskFailed` if the task does not complete.

        `{"type": "restart", "keep_seq": n}` takes back the parts after n, except `wait` and `answer`.
        With `"restored": True` it takes back all parts, because the store was restored from a backup.
        """
        stored_seq = 0
        yielded_seq = 0
        first_text_seq = math.inf
        # Stored parts are held back until all are read, since a restart among them may take some back.
        held: list[Part] = []
        async with aclosing(self._api.events(f"{self._path}/stream?parts=true", "0")) as events:
            async for name, data in events:
                if name == "stream.joined":
                    if data["truncated"]:
                        raise NotFound("the task's stream has expired; read its result", "stream_expired")
                    stored_seq = data["seq"]
                elif name == "stream.restart" and "restored" in data:
                    if yielded_seq > 0:
                        yield {"type": "restart", "keep_seq": 0, "restored": True}
                    held, yielded_seq, first_text_seq = [], 0, math.inf
                elif name == "stream.restart":
                    keep_seq = data["keep_seq"]
                    held = [
                        part for part in held if part["seq"] <= keep_seq or part["type"] in ("wait", "answer")
                    ]
                    if first_text_seq > keep_seq:
                        first_text_seq = math.inf
                    if yielded_seq > keep_seq:
                        yielded_seq = keep_seq
                        yield {"type": "restart", "keep_seq": keep_seq}
                elif name == "stream.chunk":
                    held.append(part_of_chunk(data))
                    if _is_answer_text(held[-1]):
                        first_text_seq = min(first_text_seq, data["seq"])
                    if data["seq"] >= stored_seq:
                        for part in held:
                            yield part
                        held, yielded_seq = [], data["seq"]
                elif name == "stream.error":
                    raise TaskFailed.of(data["error"])
                elif name == "stream.done":
                    if isinstance(data["result"], str) and first_text_seq == math.inf:
                        yield {"type": "text", "text": data["result"], "seq": yielded_seq}
                    return

    async def text_stream(self) -> AsyncGenerator[str, None]:
        """The answer's text as it comes. Raises `Restarted` if another worker takes some of it back."""
        text_seq = 0
        async with aclosing(self.parts()) as parts:
            async for part in parts:
                if part["type"] == "text" and _is_answer_text(part):
                    text_seq = part["seq"]
                    yield part["text"]
                elif part["type"] == "restart" and text_seq > part["keep_seq"]:
                    raise Restarted("another worker took over; discard the text and read again", "restarted")

    async def result(self, timeout: Duration | None = None) -> Output:
        """Waits for what the handler returns. Raises `TaskFailed`, or `TimeoutError` while the task goes on."""
        if timeout is not None:
            try:
                return await asyncio.wait_for(self.result(), milliseconds(timeout) / 1000)
            except asyncio.TimeoutError:
                raise TimeoutError(f"task {self.id} has not ended yet") from None
        async with aclosing(self._api.events(f"{self._path}/stream", _AFTER_ALL_CHUNKS)) as events:
            async for name, data in events:
                if name == "stream.error":
                    raise TaskFailed.of(data["error"])
                if name == "stream.done":
                    break
        return cast(Output, decode_output(self._task_type, data["result"]))

    async def get(self) -> Object:
        """The task as it is now, in the form that the client's `tasks` lists."""
        return dict(await self._api.request("GET", self._path))

    async def questions(self) -> list[Object]:
        """The questions that are open now, those of its children included."""
        return cast(list[Object], (await self._api.turn(self.id))["questions"])

    async def answer(self, id: str, value: Any) -> None:
        """Answers the question with this id."""
        await self._api.request(
            "POST", f"{self._path}/answers", {"answers": [{"question": id, "value": value}]}
        )

    async def send(self, text: str) -> None:
        """Steers the task, or answers its first open `ask`."""
        body = {"content": text, "idempotency_key": uuid.uuid4().hex}
        await self._api.request("POST", f"{self._path}/messages", body)

    async def notify(self, name: str, body: Any = None, *, key: str | None = None) -> None:
        """Sends the task an event, which is kept until its handler receives it. With a `key` it is safe to repeat."""
        await self._api.request("POST", f"{self._path}/events", selection.event_request(name, body, key))

    async def cancel(self, *, descendants: bool = False) -> None:
        """Cancels the task and its open children; with `descendants`, also all that completed ones left running."""
        body = without_none(descendants=descendants or None, idempotency_key=uuid.uuid4().hex)
        await self._api.request("POST", f"{self._path}/cancel", body)

    async def retry(self, from_step: str | int | None = None) -> AsyncTaskHandle[Output]:
        """Continues a failed or cancelled task as a new one. `from_step` is the first to run again, or "start"."""
        body = without_none(**{"from": from_step}, idempotency_key=uuid.uuid4().hex)
        task = await self._api.request("POST", f"{self._path}/retry", body)
        return AsyncTaskHandle(self._api, task["id"], task_type=self._task_type)

    async def usage(self) -> Object:
        """What it has used: `{own, tree, steps, budget}`, with decimal strings."""
        return dict(await self._api.request("GET", f"{path_of('tasks', self.id)}/usage"))

    async def set_budget(self, budget: Amounts) -> None:
        """Gives some meters of its budget new totals."""
        await self._api.request("PUT", f"{self._path}/budget", {"budget": to_json(dict(budget))})

    async def steps(self) -> list[Object]:
        """Its steps, questions, calls and sleeps so far, without their results."""
        return await self._api.items(f"{self._path}/steps")


def _handle_of(
    api: Api, task: TaskView, options: Mapping[str, Any], task_type: TaskType | None
) -> AsyncTaskHandle:
    # Muster knows a random key only from an earlier try of this very submission.
    return AsyncTaskHandle(api, task["id"], bool(options.get("key") and task.get("existed")), task_type)


def _is_answer_text(part: Part) -> bool:
    return part["type"] == "text" and part["text"] != "" and "parent" not in part


class AsyncConversation:
    """`Conversation` for asyncio. `AsyncClient.conversation` gives one."""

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
        """Adds a turn: a text, `{"parts": [...]}` or a typed input. Without a target it goes where the last went."""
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
        """Like `send`, but the end user sees only the answer. The turn waits for all open ones."""
        return await self._add_turn("instruction", instruction, target, options)

    async def _add_turn(
        self, field: str, message: Any, target: str | Typed | None, options: Mapping[str, Any]
    ) -> AsyncTaskHandle:
        body = await with_provider_id(self._api, turn_request(field, message, target, options))
        turn = await self._api.request("POST", f"{self._path}/turns", body, external_client=self._user)
        return _handle_of(self._api, turn, options, None if target is None else resolve(target)[1])

    async def turns(self) -> list[Object]:
        """All turns, oldest first; none before the first was sent."""
        return cast(list[Object], await self._turns(None))

    async def _turns(self, files: str | None) -> list[Turn]:
        try:
            return await self._api.turns(f"{self._path}/turns", external_client=self._user, files=files)
        except NotFound as error:
            if error.code != "not_found":
                raise
            return []

    async def history(self, *, files: HistoryFiles = "content") -> History:
        """The chat as its end user sees it: of a turn with an instruction, only the answer."""
        attachments = Attachments(Transfers(self._api), files)
        turns = await self._turns("reference")
        seen: list[Turn] = [
            {**turn, "message": None} if turn.get("is_instruction") else turn for turn in turns
        ]
        return History.of(await attachments.load_turns(seen))

    async def rename(self, title: str) -> None:
        """Sets its title, of at most 200 characters."""
        await self._api.request("PATCH", self._path, {"title": title}, external_client=self._user)

    async def stop(self, *, descendants: bool = False) -> None:
        """Cancels the open turns; with `descendants`, also all that its turns have left running."""
        body = without_none(descendants=descendants or None)
        await self._api.request("POST", f"{self._path}/stop", body, external_client=self._user)

    async def delete(self) -> None:
        """Stops the conversation, and erases its content."""
        await self._api.request("DELETE", self._path, external_client=self._user)


class AsyncClient(MarketplaceClient):
    """`Client` for asyncio: submits tasks and reads their answers.

    By default it uses MUSTER_URL, and MUSTER_CLIENT_KEY or else MUSTER_KEY, from the environment or ./.env. `key` may
    be a function, with or without async. It is called for each request and stream, and again after a refusal.
    """

    def __init__(self, url: str | None = None, key: str | KeyFunction | None = None) -> None:
        self._api = Api(url, key, "MUSTER_CLIENT_KEY", "MUSTER_KEY")
        self.url = self._api.url
        """Muster's address."""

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
        """Submits a task to a capability, an agent, a deal, a `TaskType` or a typed handler."""
        name, task_type, given, *_ = callee_of(target, options)
        if conversation is not None:
            return await self.conversation(conversation, user).send(input, task_type or name, **given)
        form = encode_input(task_type, input) if task_type else to_json(input)
        body = task_request(name, form, {"external_client": user, **given}, is_typed=bool(task_type))
        task = await self._api.request("POST", "/api/v1/tasks", await with_provider_id(self._api, body))
        return _handle_of(self._api, task, options, task_type)

    def task(self, id: str, target: Typed[Input, Output] | None = None) -> AsyncTaskHandle[Output]:
        """An earlier task. With its typed `target`, its result has that type."""
        return AsyncTaskHandle(self._api, id, task_type=resolve(target)[1] if target else None)

    def conversation(self, name: str, user: str | None = None) -> AsyncConversation:
        """The conversation of this name, an end user's or else the client's own. Its first turn creates it."""
        return AsyncConversation(self._api, name, user)

    async def conversations(
        self, user: str | None = None, search: str | None = None, *, limit: int = 100
    ) -> list[Object]:
        """An end user's conversations, or else the client's own, the one with the newest turn first.

        With `search`, only those whose title has all its words. It gives at most `limit`.
        """
        return await self._api.items("/api/v1/conversations", limit, external_client=user, search=search)

    async def upload(
        self, data: FileData, name: str | None = None, media_type: str | None = None
    ) -> StoredFile:
        """Stores bytes, a text, a `Path` or a stream, for `files` or for an input. Unused, it expires after a day."""
        return await Transfers(self._api).upload(data, name, media_type)

    async def read(self, file: FileLike) -> bytes:
        """The content of a stored file, or of one in a `data:` URL. A link is refused."""
        return await Transfers(self._api).read(file)

    def read_stream(self, file: FileLike) -> AsyncGenerator[bytes, None]:
        """Like `read`, but in pieces."""
        return Transfers(self._api).read_stream(file)

    async def download(self, file: FileLike, path: Destination) -> None:
        """Writes a file to a path, which gets all of it or nothing."""
        await Transfers(self._api).download(file, path)

    async def file_url(self, file: FileLike, *, expires_in: Duration | None = None) -> str:
        """A signed address, which needs no key for an hour. A link that Muster does not store is its own address."""
        return await Transfers(self._api).url(file, expires_in)

    async def tasks(
        self, *, limit: int = 100, descendants: bool = False, **filter: Unpack[TaskFilter]
    ) -> list[Object]:
        """The newest tasks that match a filter. `descendants` also lists the descendants of this client's tasks."""
        query = selection.fields_of(filter)
        return await self._api.items("/api/v1/tasks", limit, **query, descendants=descendants or None)

    async def questions(self, **filter: Unpack[QuestionFilter]) -> list[OpenQuestion]:
        """The questions that wait for staff in this client's tasks and their descendants, newest task first."""
        query = selection.fields_of(filter, QuestionFilter.__optional_keys__)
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
        """Acts on all of this client's tasks that match, and is safe to repeat. With `dry_run` it only counts.

        "answer" gives `value` to the question with the id `question`. `on_progress` is called after each hundred tasks.
        """
        request = {"action": action, "question": question, **({} if value is ... else {"value": value})}
        return await selection.bulk(self._api, request, filter, dry_run, on_progress)

    async def notify(self, tags: Tags, name: str, body: Any = None, *, key: str | None = None) -> int:
        """Sends an event to this client's tasks with these tags that are open or await a retry, and counts them.

        With a `key` it is safe to repeat. Raises `Conflict` at its end if a task has refused the event.
        """
        return await selection.notify(self._api, tags, selection.event_request(name, body, key))

    async def rule(self, name: str, **rule: Unpack[Rule]) -> Object:
        """Creates or replaces a rule of this client's owner. Returns it with its use."""
        return await declare(self._api, path_of("rules", name), rule_request(rule))

    async def rules(self) -> list[Object]:
        """The owner's rules, each with its use."""
        return list(await self._api.request("GET", "/api/v1/rules"))

    async def delete_rule(self, name: str) -> None:
        """Deletes a rule, if there is one of that name."""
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
        """Creates or replaces a schedule, and returns it with its `next_times`. The same timing keeps its next time.

        With a `conversation`, each run is a turn there, and the input is its instruction.
        """
        body = schedule_request(target, input, conversation, options)
        return await declare(self._api, path_of("schedules", name), body, user)

    async def schedules(self, *, user: str | None = None) -> list[Object]:
        """An end user's schedules, or else the client's own. Each has its `next_times` and last `runs`."""
        return await list_schedules(self._api, "/api/v1/schedules", user)

    async def get_schedule(self, name: str, *, user: str | None = None) -> Object:
        """One schedule of an end user, or else of the client."""
        return dict(await self._api.request("GET", path_of("schedules", name), external_client=user))

    async def pause_schedule(self, name: str, *, user: str | None = None) -> Object:
        """Pauses a schedule. It stays paused when it is declared again."""
        return await self._set_paused(name, user, {"paused": True})

    async def resume_schedule(self, name: str, *, user: str | None = None) -> Object:
        """Ends a schedule's pause."""
        return await self._set_paused(name, user, {"paused": False})

    async def _set_paused(self, name: str, user: str | None, patch: Object) -> Object:
        return dict(await self._api.request("PATCH", path_of("schedules", name), patch, external_client=user))

    async def run_schedule(self, name: str, *, user: str | None = None) -> Object:
        """Runs a schedule now, even a paused one. Returns the run's `outcome`, and its `task_id` or a `reason`."""
        path, body = f"{path_of('schedules', name)}/run", {"idempotency_key": uuid.uuid4().hex}
        return dict(await self._api.request("POST", path, body, external_client=user))

    async def delete_schedule(self, name: str, *, user: str | None = None) -> bool:
        """Deletes a schedule, and returns whether there was one. The tasks that it has started go on."""
        return await delete_schedule(self._api, path_of("schedules", name), user)

    async def usage(self, **query: Unpack[UsageQuery]) -> list[Object]:
        """Sums of what the owner's tasks have used, each as `{at, value, amounts}`."""
        fields = selection.fields_of(query, UsageQuery.__optional_keys__)
        return list(await self._api.request("GET", "/api/v1/usage", **fields))

    async def user_token(
        self,
        user: str,
        targets: Sequence[str],
        *,
        claims: Object | None = None,
        tags: Tags | None = None,
        expires_in: Duration = 3600,
    ) -> str:
        """A token with which an end user's page converses with these targets. Their tasks get the `tags`."""
        seconds = milliseconds(expires_in) // 1000
        body = without_none(
            peerId=user, targets=targets, metadata=claims, tags=to_json(tags), expiresInSec=seconds
        )
        try:
            return str((await self._api.request("POST", "/v1/tokens", body))["token"])
        except Unauthorized as error:
            if error.code == "unauthenticated":
                raise
            advice = "Tokens need the key of an app's agent for end users, which `muster init` sets up."
            raise Unauthorized(f"{advice} Muster said: {error}", error.code) from error

    async def close(self) -> None:
        """Closes the client's connections."""
        await self._api.close()

    async def __aenter__(self) -> AsyncClient:
        """An `async with` block closes the client at its end."""
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
