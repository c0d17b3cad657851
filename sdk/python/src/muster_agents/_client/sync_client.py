"""The synchronous client. It runs `AsyncClient` in a background thread, and shares that class's
documentation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Generic, overload

from .._messages.history import History
from .._rest.attachments import HistoryFiles
from .._rest.settings import KeyFunction
from .._rest.transfers import Destination
from .._rest.uploads import FileData
from .._shared.channels import ChannelEvent, ChannelMessage, Peer, Publication
from .._shared.file_values import FileLike, StoredFile
from .._shared.loops import background_loop as _loop
from .._shared.marketplace import (
    AgentChange,
    AgentFilter,
    AgentTarget,
    Analytics,
    Balance,
    Benchmarks,
    Deal,
    DealStatus,
    DiscoveredAgent,
    Dispute,
    Refund,
    Target,
    Team,
)
from .._shared.option_names import checks_option_names
from .._shared.options import Amount, Amounts, ScheduleOptions, SubmitOptions, Tags, TurnOptions
from .._shared.parts import Part
from .._shared.threads import block_on, iterate_on
from .._shared.values import Duration, Object
from .._typed.task_type import Input, Output, Typed
from .client import AsyncClient, AsyncConversation, AsyncTaskHandle
from .rules import Rule, UsageQuery
from .selection import BulkAction, BulkResult, OpenQuestion, QuestionFilter, TaskFilter
from .subscriptions import Subscription

if TYPE_CHECKING:
    from typing_extensions import Unpack


@checks_option_names
class TaskHandle(Generic[Output]):
    """A handle for reading and controlling a submitted task. `Client.submit` and `Client.task` return a handle."""

    def __init__(self, task: AsyncTaskHandle[Output]) -> None:
        """:meta private:"""
        self.id = task.id
        self.existed = task.existed
        self._task = task

    def parts(self) -> Iterator[Part]:
        return iterate_on(_loop(), self._task.parts())

    def text_stream(self) -> Iterator[str]:
        return iterate_on(_loop(), self._task.text_stream())

    def result(self, timeout: Duration | None = None) -> Output:
        return block_on(_loop(), self._task.result(timeout))

    def get(self) -> Object:
        return block_on(_loop(), self._task.get())

    def questions(self) -> list[Object]:
        return block_on(_loop(), self._task.questions())

    def answer(self, id: str, value: Any) -> None:
        block_on(_loop(), self._task.answer(id, value))

    def send(self, text: str) -> None:
        block_on(_loop(), self._task.send(text))

    def notify(self, name: str, body: Any = None, *, key: str | None = None) -> None:
        block_on(_loop(), self._task.notify(name, body, key=key))

    def cancel(self, *, descendants: bool = False) -> None:
        block_on(_loop(), self._task.cancel(descendants=descendants))

    def retry(self, from_step: str | int | None = None) -> TaskHandle[Output]:
        return TaskHandle(block_on(_loop(), self._task.retry(from_step)))

    def latest(self) -> TaskHandle[Output]:
        return TaskHandle(block_on(_loop(), self._task.latest()))

    def usage(self) -> Object:
        return block_on(_loop(), self._task.usage())

    def set_budget(self, budget: Amounts) -> None:
        block_on(_loop(), self._task.set_budget(budget))

    def steps(self) -> list[Object]:
        return block_on(_loop(), self._task.steps())


@checks_option_names
class Conversation:
    """A named chat, returned by `Client.conversation`. Each message starts a task, which is called a turn."""

    def __init__(self, conversation: AsyncConversation) -> None:
        """:meta private:"""
        self.name = conversation.name
        self._conversation = conversation

    @overload
    def send(
        self, message: Input, target: Typed[Input, Output], **options: Unpack[TurnOptions]
    ) -> TaskHandle[Output]: ...

    @overload
    def send(
        self, message: Any, target: str | None = None, **options: Unpack[TurnOptions]
    ) -> TaskHandle[Any]: ...

    def send(
        self, message: Any, target: str | Typed | None = None, **options: Unpack[TurnOptions]
    ) -> TaskHandle:
        return TaskHandle(block_on(_loop(), self._conversation.send(message, target, **options)))

    @overload
    def instruct(
        self, instruction: Input, target: Typed[Input, Output], **options: Unpack[TurnOptions]
    ) -> TaskHandle[Output]: ...

    @overload
    def instruct(
        self, instruction: Any, target: str | None = None, **options: Unpack[TurnOptions]
    ) -> TaskHandle[Any]: ...

    def instruct(
        self, instruction: Any, target: str | Typed | None = None, **options: Unpack[TurnOptions]
    ) -> TaskHandle:
        return TaskHandle(block_on(_loop(), self._conversation.instruct(instruction, target, **options)))

    def turns(self) -> list[Object]:
        return block_on(_loop(), self._conversation.turns())

    def history(self, *, files: HistoryFiles = "content") -> History:
        return block_on(_loop(), self._conversation.history(files=files))

    def rename(self, title: str) -> None:
        block_on(_loop(), self._conversation.rename(title))

    def stop(self, *, descendants: bool = False) -> None:
        block_on(_loop(), self._conversation.stop(descendants=descendants))

    def delete(self) -> None:
        block_on(_loop(), self._conversation.delete())


@checks_option_names
class Client:
    """Submits tasks and reads their results. The methods are synchronous, and several threads can share one client.

    The default URL is `MUSTER_URL`. The default key is `MUSTER_CLIENT_KEY`, or `MUSTER_KEY` if that is not set. These
    variables are read from the environment or from `./.env`.

    `key` can also be a function that returns a key. The client calls the function for each request and stream, and
    calls it again if the server rejects the key.

    `signing_key` signs the messages whose protocol version requires a signature. The default is `MUSTER_SIGNING_KEY`.
    """

    def __init__(
        self, url: str | None = None, key: str | KeyFunction | None = None, *, signing_key: str | None = None
    ) -> None:
        self._client = AsyncClient(url, key, signing_key=signing_key)
        self.url = self._client.url

    @overload
    def submit(
        self,
        target: Typed[Input, Output],
        input: Input,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> TaskHandle[Output]: ...

    @overload
    def submit(
        self,
        target: Target,
        input: Any = None,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> TaskHandle[Any]: ...

    def submit(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> TaskHandle:
        """This example submits a task and prints its answer as it arrives:

        ```python
        task = client.submit("shout", "hello")
        for text in task.text_stream():
            print(text)
        ```
        """
        submission = self._client.submit(target, input, conversation=conversation, user=user, **options)
        return TaskHandle(block_on(_loop(), submission))

    def task(self, id: str, target: Typed[Input, Output] | None = None) -> TaskHandle[Output]:
        return TaskHandle(self._client.task(id, target))

    def conversation(self, name: str, user: str | None = None) -> Conversation:
        """This example sends a message, waits for the answer, and prints the history:

        ```python
        chat = client.conversation("support-1")
        chat.send("good morning", "shout").result()
        for message in chat.history():
            print(message["role"], message["text"])
        ```
        """
        return Conversation(self._client.conversation(name, user))

    def conversations(
        self, user: str | None = None, search: str | None = None, *, limit: int | None = None
    ) -> list[Object]:
        return block_on(_loop(), self._client.conversations(user, search, limit=limit))

    def upload(self, data: FileData, name: str | None = None, media_type: str | None = None) -> StoredFile:
        return block_on(_loop(), self._client.upload(data, name, media_type))

    def read(self, file: FileLike) -> bytes:
        return block_on(_loop(), self._client.read(file))

    def read_stream(self, file: FileLike) -> Iterator[bytes]:
        return iterate_on(_loop(), self._client.read_stream(file))

    def download(self, file: FileLike, path: Destination) -> None:
        block_on(_loop(), self._client.download(file, path))

    def file_url(self, file: FileLike, *, expires_in: Duration | None = None) -> str:
        return block_on(_loop(), self._client.file_url(file, expires_in=expires_in))

    def tasks(
        self, *, limit: int | None = None, descendants: bool = False, **filter: Unpack[TaskFilter]
    ) -> list[Object]:
        return block_on(_loop(), self._client.tasks(limit=limit, descendants=descendants, **filter))

    def questions(self, **filter: Unpack[QuestionFilter]) -> list[OpenQuestion]:
        return block_on(_loop(), self._client.questions(**filter))

    def bulk(
        self,
        action: BulkAction,
        *,
        question: str | None = None,
        value: Any = ...,
        dry_run: bool = False,
        on_progress: Callable[[BulkResult], object] | None = None,
        **filter: Unpack[TaskFilter],
    ) -> BulkResult:
        """`on_progress` runs in the client's background thread, so it must not call any `Client` method."""
        request = self._client.bulk(
            action, question=question, value=value, dry_run=dry_run, on_progress=on_progress, **filter
        )
        return block_on(_loop(), request)

    def notify(self, tags: Tags, name: str, body: Any = None, *, key: str | None = None) -> int:
        return block_on(_loop(), self._client.notify(tags, name, body, key=key))

    def rule(self, name: str, **rule: Unpack[Rule]) -> Object:
        return block_on(_loop(), self._client.rule(name, **rule))

    def rules(self) -> list[Object]:
        return block_on(_loop(), self._client.rules())

    def delete_rule(self, name: str) -> None:
        block_on(_loop(), self._client.delete_rule(name))

    def schedule(
        self,
        name: str,
        target: str | Typed,
        input: Any = None,
        *,
        conversation: str | None = None,
        user: str | None = None,
        **options: Unpack[ScheduleOptions],
    ) -> Object:
        request = self._client.schedule(name, target, input, conversation=conversation, user=user, **options)
        return block_on(_loop(), request)

    def schedules(self, *, user: str | None = None) -> list[Object]:
        return block_on(_loop(), self._client.schedules(user=user))

    def get_schedule(self, name: str, *, user: str | None = None) -> Object:
        return block_on(_loop(), self._client.get_schedule(name, user=user))

    def pause_schedule(self, name: str, *, user: str | None = None) -> Object:
        return block_on(_loop(), self._client.pause_schedule(name, user=user))

    def resume_schedule(self, name: str, *, user: str | None = None) -> Object:
        return block_on(_loop(), self._client.resume_schedule(name, user=user))

    def run_schedule(self, name: str, *, user: str | None = None) -> Object:
        return block_on(_loop(), self._client.run_schedule(name, user=user))

    def delete_schedule(self, name: str, *, user: str | None = None) -> bool:
        return block_on(_loop(), self._client.delete_schedule(name, user=user))

    def usage(self, **query: Unpack[UsageQuery]) -> list[Object]:
        return block_on(_loop(), self._client.usage(**query))

    def discover(self, capability: str, **filter: Unpack[AgentFilter]) -> list[DiscoveredAgent]:
        return block_on(_loop(), self._client.discover(capability, **filter))

    def watch_agents(self, capability: str | None = None) -> Iterator[AgentChange]:
        return iterate_on(_loop(), self._client.watch_agents(capability))

    def send(self, agent: AgentTarget, type: str, payload: Any = None, *, key: str | None = None) -> str:
        return block_on(_loop(), self._client.send(agent, type, payload, key=key))

    def publish(self, channel: str, data: Any) -> Publication:
        return block_on(_loop(), self._client.publish(channel, data))

    def send_to_peer(self, peer: str, data: Any) -> None:
        block_on(_loop(), self._client.send_to_peer(peer, data))

    def peers(self, channel: str) -> list[Peer]:
        return block_on(_loop(), self._client.peers(channel))

    @overload
    def subscribe(
        self, channel: str, *, since: int | None = ..., last: int = ..., group: str | None = ...
    ) -> Subscription[ChannelMessage]: ...

    @overload
    def subscribe(
        self,
        channel: str,
        *,
        since: int | None = ...,
        last: int = ...,
        group: str | None = ...,
        presence: bool = ...,
        direct: bool = ...,
        gaps: bool = ...,
    ) -> Subscription[ChannelEvent]: ...

    def subscribe(
        self,
        channel: str,
        *,
        since: int | None = None,
        last: int = 0,
        group: str | None = None,
        presence: bool = False,
        direct: bool = False,
        gaps: bool = False,
    ) -> Subscription[ChannelEvent]:
        request = self._client.subscribe(
            channel, since=since, last=last, group=group, presence=presence, direct=direct, gaps=gaps
        )
        return Subscription(block_on(_loop(), request))

    def balance(self) -> Balance:
        return block_on(_loop(), self._client.balance())

    def analytics(self, period: str | None = None, *, agent: AgentTarget | None = None) -> Analytics:
        return block_on(_loop(), self._client.analytics(period, agent=agent))

    def benchmarks(
        self, capability: str, period: str | None = None, *, agent: AgentTarget | None = None
    ) -> Benchmarks:
        return block_on(_loop(), self._client.benchmarks(capability, period, agent=agent))

    def deal_status(self, deal: Deal | str) -> DealStatus:
        return block_on(_loop(), self._client.deal_status(deal))

    def withdraw_deal(self, deal: Deal | str) -> DealStatus:
        return block_on(_loop(), self._client.withdraw_deal(deal))

    def refund(self, task_id: str, amount: Amount | None = None, *, key: str | None = None) -> Refund:
        return block_on(_loop(), self._client.refund(task_id, amount, key=key))

    def accept(self, task_id: str) -> None:
        block_on(_loop(), self._client.accept(task_id))

    def dispute(self, task_id: str, reason: str) -> Dispute:
        return block_on(_loop(), self._client.dispute(task_id, reason))

    def withdraw_dispute(self, task_id: str) -> Dispute:
        return block_on(_loop(), self._client.withdraw_dispute(task_id))

    def disputed_tasks(self, *, limit: int | None = None) -> list[Object]:
        return block_on(_loop(), self._client.disputed_tasks(limit=limit))

    def create_team(self, name: str, members: Sequence[AgentTarget] = ()) -> Team:
        return block_on(_loop(), self._client.create_team(name, members))

    def user_token(
        self,
        user: str,
        targets: Sequence[str],
        *,
        claims: Object | None = None,
        tags: Tags | None = None,
        expires_in: Duration = 3600,
    ) -> str:
        return block_on(
            _loop(), self._client.user_token(user, targets, claims=claims, tags=tags, expires_in=expires_in)
        )

    def close(self) -> None:
        block_on(_loop(), self._client.close())

    def __enter__(self) -> Client:
        """Supports `with`. The client is closed when the block exits."""
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
