"""Runs handlers in tests against a real, temporary Muster node."""

from __future__ import annotations

import asyncio
import atexit
import dataclasses
import itertools
import math
import os
import shutil
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, cast, overload

from .._check.attempt import ReadOnlyApi
from .._check.check import Check
from .._client.queue_notices import describe_hold
from .._client.sync_client import Client, TaskHandle
from .._operations.events import DEAL_PREFIX
from .._operations.meters import waiting_on_worker
from .._rest.api import Api
from .._rest.settings import read_env_file
from .._shared import values
from .._shared.amounts import format_amount, micros_of
from .._shared.documents import TaskRow, TaskSummary, TaskWarning
from .._shared.encoding import to_json
from .._shared.errors import MusterError, TaskFailed
from .._shared.loops import background_loop as _loop
from .._shared.marketplace import Target, Team
from .._shared.option_names import check_option_names, checks_option_names
from .._shared.options import Amount, SubmitOptions
from .._shared.parts import Part
from .._shared.threads import block_on
from .._shared.values import Duration, Object, milliseconds, now_ms, timestamp_ms
from .._typed.task_type import Input, Output, Typed
from .._worker.handler import Handler
from .._worker.worker import Worker
from ._market import Ledger, Market, TestAgent
from ._mocks import StepMocks, report_unused_mocks
from ._worker import Controls, TestWorker

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["Outcome", "RunOptions", "TestAgent", "TestServer"]

Answers = Iterable[Any] | Callable[[Object], Any]
"""The answers to the task's questions.

Pass a list of answers in order, or a function that receives a question and returns its answer.
"""

_POLL_SECONDS = 0.01
# The types of the parts that Muster writes itself.
_SERVER_PART_TYPES = ("step", "wait", "answer", "task")


class RunOptions(SubmitOptions, total=False):
    """The options of `TestServer.run`."""

    conversation: str | None
    user: str | None
    events: Mapping[str, Sequence[Any]]
    """Maps each event name to a list of event bodies.

    Whenever the task or a child task waits for an event, the test server sends the next body listed under that event's
    name. If no body is left, the handler's `task.receive` call times out. If nothing can end the wait, the test fails.
    """


@dataclass(frozen=True)
class Outcome(Generic[Output]):
    """The result and the streamed output of a completed task."""

    result: Output
    text: str
    parts: list[Part]
    task: TaskHandle[Output] = dataclasses.field(compare=False, repr=False)
    warnings: list[TaskWarning] = dataclasses.field(default_factory=list, compare=False)
    """The warnings that Muster stored with the task, oldest first."""


class _ParkedTasks(NamedTuple):
    """The state of the open tasks once all of them are parked, that is, waiting without a worker."""

    # What each open task waits for, by task id.
    waits: dict[str, list[str]]
    first_wake_ms: float


def _find_binary() -> str:
    # An environment's scripts are not on the PATH unless it is activated.
    folders = os.pathsep.join([sysconfig.get_path("scripts"), os.environ.get("PATH", "")])
    if found := os.environ.get("MUSTER_BIN") or shutil.which("muster", path=folders):
        return os.path.abspath(found)
    raise MusterError(
        "The muster binary was not found. Install the package muster-server, or set MUSTER_BIN to the "
        "path of the binary.",
        "no_server",
    )


@checks_option_names
class TestServer:
    """Starts a temporary Muster node for testing a worker's handlers.

    `settings` are server settings, such as "queue.grace_ms=200". `timeout` limits how long methods such as `run` wait
    before they raise an error.
    """

    # This keeps pytest from collecting the class as a test.
    __test__ = False

    def __init__(self, *settings: str, timeout: Duration = 30) -> None:
        command = [_find_binary(), "dev"]
        # Add `--listen` only if the test has not set `http.listen`, because the flag would override that
        # setting.
        if not any(setting.startswith("http.listen=") for setting in settings):
            command += ["--listen", "127.0.0.1:0"]
        # The `drills` setting enables the server's test-only routes, such as the one that advances its clock.
        # The agents that `agent` creates have different owners, and must be able to hire each other.
        defaults = ("drills.enabled=true", "accounts.new_agents=everybody")
        command += [f"--set={setting}" for setting in (*defaults, *settings)]

        self._timeout = milliseconds(timeout) / 1000
        self._controls = Controls()
        self._serving: list[tuple[Worker, Future[None]]] = []
        self._step_mocks: list[StepMocks] = []
        self._closers: list[Callable[[], object]] = []
        self._folder = Path(tempfile.mkdtemp(prefix="muster-test-"))
        # The developer's own store and keys must not reach the test node.
        env = {name: value for name, value in os.environ.items() if not name.startswith("MUSTER_")}
        with (self._folder / "log").open("wb") as log:
            self._node = subprocess.Popen(command, cwd=self._folder, env=env, stdout=log, stderr=log)

        atexit.register(self.close)
        try:
            self._until(lambda: "Console:" in self._log(), lambda: f"the node to start: {self._log()}")
        except BaseException:
            self.close()
            raise

        self._keys = read_env_file(self._folder / ".env")
        self.url: str = self._keys["MUSTER_URL"]
        self.env: dict[str, str] = dict(self._keys)
        """Environment variables with the node's URL and keys. Pass them to any subprocess that your test starts."""
        self.client = Client(self.url, self._keys["MUSTER_CLIENT_KEY"])
        """A client that is connected to the test node."""
        self._operator = Api(
            self.url, (self._folder / ".muster/operator-token").read_text(), "MUSTER_ADMIN_TOKEN"
        )
        self._closers += [self.client.close, lambda: block_on(_loop(), self._operator.close())]
        self._market = Market(self._operator)
        self._closers.append(self._market.close)

    @property
    def worker_id(self) -> str:
        """The id of the default worker agent, which the test server creates.

        `TestServer.serve` connects your workers as the default worker agent, unless you pass the `agent` argument.
        """
        return self._market.id_of(self._keys["MUSTER_KEY"])

    def agent(self, name: str, balance: Amount = 0, *, did: str | None = None) -> TestAgent:
        """Creates an agent in a separate account, with the given balance and a signing key.

        An agent from `TestServer.agent` can discover and hire the agent that your test's workers use by default.
        """
        self._market.open_to_everybody(self._keys["MUSTER_KEY"])
        agent = self._market.add_agent(name, did)
        self._market.credit(agent.id, micros_of(balance, "balance", ValueError))
        return agent

    def fund(self, amount: Amount) -> None:
        """Adds the amount to the balance of the default worker agent, and also to the balance of the test client.

        The worker agent needs money if your handlers submit child tasks that have a price.
        """
        for key in {self._keys["MUSTER_KEY"], self._keys["MUSTER_CLIENT_KEY"]}:
            self._market.credit(self._market.id_of(key), micros_of(amount, "amount", ValueError))

    def balance(self, agent: TestAgent | None = None) -> str:
        """Returns the available balance of an agent as a decimal string.

        Omit `agent` to get the balance of the default worker agent.
        """
        client = agent.client if agent else self._market.client(self._keys["MUSTER_KEY"])
        return client.balance()["available"]

    def team(self, name: str, *agents: TestAgent) -> Team:
        """Creates a team that consists of the default worker agent and the given agents."""
        return self._market.client(self._keys["MUSTER_KEY"]).create_team(name, [agent.id for agent in agents])

    def serve(
        self,
        worker: Worker,
        *,
        agent: TestAgent | None = None,
        children: Mapping[str, Handler] | None = None,
        steps: Mapping[str, Callable[..., Any]] | None = None,
    ) -> None:
        """Starts a worker's handlers, and returns when they are online.

        The worker runs as the default worker agent unless you pass `agent`. `children` maps capability names to mock
        handlers. `steps` maps step names to mock functions.
        """
        mocks = StepMocks({} if steps is None else steps)
        self._step_mocks.append(mocks)
        serving = TestWorker(agent.env if agent else self._keys, self._controls, mocks)
        serving.take_handlers(worker, children or {})
        self._serving.append((serving, serving.start()))
        self._until(serving._is_ready, lambda: "the worker to start")

    @overload
    def run(
        self,
        target: Typed[Input, Output],
        input: Input,
        *,
        answers: Answers = (),
        **options: Unpack[RunOptions],
    ) -> Outcome[Output]: ...

    @overload
    def run(
        self, target: Target, input: Any = None, *, answers: Answers = (), **options: Unpack[RunOptions]
    ) -> Outcome[Any]: ...

    def run(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        answers: Answers = (),
        **options: Unpack[RunOptions],
    ) -> Outcome:
        """Runs a task until it ends, skipping its sleeps. Raises `TaskFailed` if the task fails.

        `answers` is a list of answers in order, or a function that returns the answer to a question.

        `events` maps each event name to a list of event bodies. Whenever the task or a child task waits for an event,
        the test server sends the next body listed under that event's name. If no body is left, the handler's
        `task.receive` call times out. If nothing can end the wait, the test fails.
        """
        check_option_names("a task", options, {*RunOptions.__optional_keys__, "input", "answers"})
        events = {name: _checked_bodies(name, bodies) for name, bodies in options.pop("events", {}).items()}
        return self._finish(
            self.client.submit(target, input, **cast(SubmitOptions, options)), answers, events
        )

    def _finish(self, task: TaskHandle, answers: Answers, events: dict[str, list[Any]]) -> Outcome:
        answer_to = answers if callable(answers) else _in_order(answers)

        def answer_unparked() -> None:
            for attempt in [attempt for worker, _ in self._serving for attempt in worker._attempts()]:
                if attempt in waiting_on_worker:
                    waiting_on_worker.discard(attempt)
                    if questions := task.questions():
                        task.answer(questions[0]["id"], answer_to(questions[0]))

        while task.id in (parked := self._settle(answer_unparked)).waits:
            if questions := task.questions():
                task.answer(questions[0]["id"], answer_to(questions[0]))
            elif self._send_event(task, parked, events):
                continue
            elif parked.first_wake_ms < math.inf:
                self._advance_to(parked.first_wake_ms)
            else:
                waits = " and ".join(parked.waits[task.id])
                raise AssertionError(
                    f"the task waits for {waits}, but nothing in this test can end that wait"
                )

        result = task.result(self._timeout)
        parts = block_on(_loop(), self.client._client._api.turn(task.id))["parts"]
        written = [part for part in parts if part["type"] not in _SERVER_PART_TYPES]
        warnings = [
            TaskWarning(code=warning["code"], message=warning["message"], remedy=warning["remedy"])
            for warning in task.get().get("warnings", ())
        ]
        return Outcome(result, "".join(task.text_stream()), written, task, warnings)

    @overload
    def run_with_crashes(
        self,
        target: Typed[Input, Output],
        input: Input,
        *,
        answers: Answers = (),
        **options: Unpack[RunOptions],
    ) -> Outcome[Output]: ...

    @overload
    def run_with_crashes(
        self, target: Target, input: Any = None, *, answers: Answers = (), **options: Unpack[RunOptions]
    ) -> Outcome[Any]: ...

    def run_with_crashes(
        self,
        target: Target | Typed,
        input: Any = None,
        *,
        answers: Answers = (),
        **options: Unpack[RunOptions],
    ) -> Outcome:
        """Tests that a handler produces the same outcome after a crash.

        This method first runs the task normally. The method then repeats the task several times. Each repetition
        simulates a worker crash at a different operation of the handler, such as a step. The test fails if a run has
        a different outcome, changes the balances differently, or leaves money in escrow.

        `run_with_crashes` resets the agents' balances before it repeats the task, so each payment counts only once. If
        you pass `conversation`, each repetition uses a separate conversation named `<conversation>-crash-<number>`.

        The method returns the outcome of the first run. Its `warnings` also include those that only a crash causes.
        """
        conversation = options.get("conversation")
        answers = answers if callable(answers) else list(answers)
        ledger = self._market.ledger()
        expected = self.run(target, input, answers=answers, **options)
        expected_changes = self._changes_since(ledger, "without a crash")

        crash_warnings: list[TaskWarning] = []
        for number in itertools.count(1):
            self._market.undo(expected_changes)
            if conversation is not None:
                options["conversation"] = f"{conversation}-crash-{number}"
            self._controls.crash_at(number)
            try:
                outcome = self.run(target, input, answers=answers, **options)
            except (TaskFailed, AssertionError) as error:
                raise AssertionError(f"{self._controls.describe_run()}, the task failed: {error}") from error
            finally:
                self._controls.countdown = 0

            run = self._controls.describe_run()
            before = _comparable(expected)
            after = _comparable(outcome)
            if before != after:
                raise AssertionError(f"{run}, {before} became {after}")
            changes = self._changes_since(ledger, run)
            if changes != expected_changes:
                raise AssertionError(
                    f"{run}, money moved differently than in the run without a crash. Expected balance changes: "
                    f"{expected_changes}. Actual: {changes}"
                )
            if not self._controls.crashed_at:
                break
            crash_warnings += outcome.warnings

        return _with_crash_warnings(expected, crash_warnings, outcome)

    def _changes_since(self, before: Ledger, run: str) -> Ledger:
        changes = self._market.ledger().since(before)
        if changes.escrow > 0:
            raise AssertionError(
                f"{run}, {format_amount(changes.escrow)} stayed in escrow instead of being paid or refunded"
            )
        return changes

    def check(
        self, worker: Worker, *, agent: TestAgent | None = None, added: Mapping[str, Any] | None = None
    ) -> list[Object]:
        """Checks whether new handler code can continue the tasks that your old code started.

        Pass a `Worker` that has the new version of your handlers. `check` waits until all tasks are parked,
        which means that they are waiting without a worker. It then replays them with the new code, like the
        command `muster-agents check`.
        """
        self._settle()
        check = Check(list(worker._handlers.values()), added or {}, self._timeout)
        key = (agent.env if agent else self._keys)["MUSTER_KEY"]
        checking = check.run([ReadOnlyApi(self.url, key, "MUSTER_KEY")])
        # The check runs in a thread, because the test may already have a running event loop.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(asyncio.run, checking).result()

    def skip(self, duration: Duration) -> None:
        """Advances the clock of the node and the handlers.

        If sleeps, timeouts or schedules become due during the skipped time, Muster processes them in chronological
        order.
        """
        parked = self._settle()
        self._skip_until(now_ms() + milliseconds(duration), parked)

    def skip_to(
        self,
        name: str,
        user: str | None = None,
        *,
        answers: Answers = (),
        events: Mapping[str, Sequence[Any]] | None = None,
    ) -> Outcome[Any]:
        """Advances the clock to the next run of a schedule.

        After advancing the clock, `skip_to` runs the scheduled task to its end, as `TestServer.run` does.
        """
        unsent = {event: _checked_bodies(event, bodies) for event, bodies in (events or {}).items()}
        parked = self._settle()
        schedule = self.client.get_schedule(name, user=user)
        if not schedule["next_times"]:
            problem = "is paused" if schedule["paused"] else "has no future run"
            raise AssertionError(f"the schedule {name!r} {problem}")

        due_at = schedule["next_times"][0]
        self._skip_until(timestamp_ms(due_at), parked)
        # Look for the run that was due at `due_at`. It may not be the newest run, because a schedule with a
        # short interval may already have run again.
        runs = [run for run in self.client.get_schedule(name, user=user)["runs"] if run["due_at"] == due_at]
        if not runs:
            raise AssertionError(
                f"the test expected the schedule {name!r} to run at {due_at}, but found no such run. The "
                "schedule was probably changed before that time"
            )

        if not runs[0]["task_id"]:
            raise AssertionError(
                f"the schedule created no task, because the run of {name!r} was {runs[0]['outcome']}: "
                f"{runs[0]['reason']}"
            )
        return self._finish(self.client.task(runs[0]["task_id"]), answers, unsent)

    def close(self) -> None:
        """Stops the workers and the node, and deletes the node's data.

        Shows a warning if a step's mock was never used although another step had no mock.
        """
        atexit.unregister(self.close)
        for worker, serving in self._serving:
            worker.stop()
            serving.exception()
        while self._closers:
            self._closers.pop()()
        self._serving = []
        self._node.kill()
        self._node.wait()
        shutil.rmtree(self._folder, ignore_errors=True)
        values.skipped_ms = 0

        report_unused_mocks(self._step_mocks)
        self._step_mocks = []

    def __enter__(self) -> TestServer:
        """Supports `with`. The server is closed when the block exits."""
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _log(self) -> str:
        return (self._folder / "log").read_text(errors="replace")

    def _until(self, condition: Callable[[], object], what: Callable[[], str]) -> None:
        end = time.monotonic() + self._timeout
        while not condition():
            for _, serving in self._serving:
                if serving.done():
                    serving.result()
            if self._node.poll() is not None:
                raise MusterError(f"The test node exited unexpectedly: {self._log()}", "no_server")
            if time.monotonic() > end:
                raise TimeoutError(f"timed out while waiting for {what()}")
            time.sleep(_POLL_SECONDS)

    def _settle(self, while_running: Callable[[], None] = lambda: None) -> _ParkedTasks:
        """Waits until all open tasks are parked."""
        tasks: list[TaskRow] = []
        wakes_ms: dict[str, int] = {}
        deal_event_ms = math.inf

        def busy() -> list[TaskRow]:
            return [task for task in tasks if not self._controls.is_parked(task)]

        def has_settled() -> bool:
            nonlocal tasks, wakes_ms, deal_event_ms
            claims = len(self._controls.claims)
            # Polling the node while a handler runs would only slow the handler down.
            running: list[TaskSummary] = [
                attempt.task for worker, _ in self._serving for attempt in worker._attempts()
            ]
            if running:
                while_running()
                tasks = [
                    {**task, "status": "in_progress", "waiting": False, "waiting_for": [], "hold": None}
                    for task in running
                ]
                return False

            wakes_ms = self._controls.wakes_ms.copy()
            tasks = block_on(_loop(), self._operator.items("/api/v1/admin/tasks", status="open"))
            if busy() or (deal_event_ms := self._next_deal_event_ms(tasks)) <= now_ms():
                return False
            # `tasks` is out of date if a worker has taken a task or given one back during the requests above.
            return not busy() and claims == len(self._controls.claims) and wakes_ms == self._controls.wakes_ms

        self._until(has_settled, lambda: ", ".join(map(_describe, busy())) or "a negotiation or a vote")
        first_wake_ms = min((wakes_ms.get(task["id"], math.inf) for task in tasks), default=math.inf)
        return _ParkedTasks(
            {task["id"]: task["waiting_for"] for task in tasks}, min(first_wake_ms, deal_event_ms)
        )

    def _next_deal_event_ms(self, tasks: list[TaskRow]) -> float:
        """Returns when the server next wakes one of these tasks for a negotiation or a vote."""
        times = [
            self._market.next_event_ms(self._controls.worker_keys[task["id"]], name.removeprefix(DEAL_PREFIX))
            for task in tasks
            for name in self._controls.awaited_events.get(task["id"], ())
            if name.startswith(DEAL_PREFIX)
        ]
        return min(times, default=math.inf)

    def _send_event(self, root: TaskHandle, parked: _ParkedTasks, events: dict[str, list[Any]]) -> bool:
        """Sends one event that a task of this run is waiting for. Returns whether an event was sent."""
        # Ids begin with a timestamp, so a task with a smaller id belongs to an earlier run.
        for id in sorted(id for id in parked.waits if id >= root.id):
            for name in self._controls.awaited_events.get(id, ()):
                if events.get(name):
                    event = {"name": name, "body": to_json(events[name].pop(0))}
                    block_on(_loop(), self._operator.request("POST", f"/api/v1/tasks/{id}/events", event))
                    return True
        return False

    def _schedules(self) -> list[Object]:
        """Returns the schedules of all clients and end users."""
        return block_on(_loop(), self._operator.items("/api/v1/admin/schedules"))

    def _skip_until(self, end_ms: int, parked: _ParkedTasks) -> None:
        while True:
            due_ms = [timestamp_ms(time) for schedule in self._schedules() for time in schedule["next_times"]]
            if (next_ms := min([parked.first_wake_ms, *due_ms])) > end_ms:
                return self._advance_to(end_ms)
            self._advance_to(next_ms)
            parked = self._settle()

    def _advance_to(self, ms: float) -> None:
        step_ms = max(0, round(ms) - now_ms())
        values.skipped_ms += step_ms
        block_on(
            _loop(), self._operator.request("POST", "/api/v1/admin/drills/clock", {"advance_ms": step_ms})
        )


def _describe(task: TaskRow) -> str:
    if hold := task.get("hold"):
        return f"a task of {task['capability']!r}. {describe_hold(hold)}"
    return f"{'a worker' if task['waiting'] else 'the handler'} of {task['capability']!r}"


def _with_crash_warnings(first: Outcome, crash_warnings: list[TaskWarning], repetition: Outcome) -> Outcome:
    """Adds one warning for each code that only the crashed runs have.

    `repetition` is the last run, which had no crash. Its warnings may come merely from repeating the task.
    """
    known_codes = {warning["code"] for warning in (*first.warnings, *repetition.warnings)}
    warnings = list(first.warnings)
    for warning in crash_warnings:
        if warning["code"] not in known_codes:
            known_codes.add(warning["code"])
            warnings.append(warning)
    return dataclasses.replace(first, warnings=warnings)


def _comparable(outcome: Outcome) -> Outcome:
    """Prepares an outcome for comparison with another run of the same task.

    It removes the details that vary from run to run: the sequence numbers and ids of the output parts, and
    the points at which steps have split the text.
    """
    parts: list[Any] = []
    parents: dict[str, int] = {}
    for part in outcome.parts:
        fields: Object = {name: value for name, value in part.items() if name not in ("seq", "id", "call")}
        if "parent" in fields:
            fields["parent"] = parents.setdefault(fields["parent"], len(parents))
        is_text = fields["type"] in ("text", "reasoning")
        if is_text and parts and {**parts[-1], "text": ""} == {**fields, "text": ""}:
            parts[-1]["text"] += fields["text"]
        else:
            parts.append(fields)
    return dataclasses.replace(outcome, parts=parts)


def _checked_bodies(name: str, bodies: Sequence[Any]) -> list[Any]:
    if not isinstance(bodies, list | tuple):
        raise TypeError(f"events[{name!r}] must be a list of event bodies")
    return list(bodies)


def _in_order(answers: Iterable[Any]) -> Callable[[Object], Any]:
    remaining = list(answers)

    def answer_to(question: Object) -> Any:
        if not remaining:
            raise AssertionError(
                "the test has used all of its answers, so no answer is left for the question "
                f"{question.get('prompt')!r}: add one to `answers`"
            )
        return remaining.pop(0)

    return answer_to
