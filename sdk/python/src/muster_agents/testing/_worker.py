"""The test kit's worker, which can mock steps and simulate a crash.

As soon as a task waits, this worker gives the task back to the server (*parks* it), so that each wait is
followed by a replay.

A simulated crash happens at a request that stores step records or completes the task. Such a request is
called a *commit*.
"""

import asyncio
from collections.abc import Mapping
from concurrent.futures import Future
from dataclasses import replace
from threading import Lock, Thread

from .._replay.frames import Action, Assignment, Frame, FrameFields
from .._shared.documents import TaskRow
from .._shared.threads import run_into_future
from .._shared.values import now_ms
from .._worker.consumer import Consumer, WorkerContext
from .._worker.handler import Handler, Registration
from .._worker.settings import Settings
from .._worker.worker import Worker
from ._loops import run_in_reused_loop
from ._mocks import StepMocks


class Controls:
    """The state that a test and its workers share."""

    def __init__(self) -> None:
        # The number of commits (requests that store progress) until the simulated crash. For example, with 3,
        # the worker crashes at its third commit from now. With 0, it does not crash.
        self.countdown = 0
        self.crashed_at = ""
        # Maps a task id to the time at which the task wakes. It covers tasks that wait for a timer or for
        # their next try.
        self.wakes_ms: dict[str, int] = {}
        # For each parked task, the names of the events that it waits for.
        self.awaited_events: dict[str, list[str]] = {}
        # Each time a worker takes (claims) a task, the task's id is appended to `claims`. `worker_keys` maps
        # each task id to the API key of the worker that last took the task.
        self.claims: list[str] = []
        self.worker_keys: dict[str, str] = {}
        # The lock is needed because each worker has its own thread.
        self._counting = Lock()
        # When each question times out, by task id and question id.
        self._timeouts_ms: dict[tuple[str, str], int] = {}

    def record_wake_conditions(self, payload: Frame) -> None:
        """Notes when a task will wake by itself and which events it waits for. Both are read from a request
        that the worker sends.
        """
        task = payload["task_id"]
        self.awaited_events[task] = list(payload.get("events") or ())
        if expires_ms := payload.get("expires_ms"):
            for question in payload["questions"]:
                self._timeouts_ms[task, question["id"]] = now_ms() + expires_ms
        times = [self._timeouts_ms.get((task, question)) for question in payload.get("unanswered", ())]
        times += [
            now_ms() + ms for ms in (payload.get("sleep_ms"), payload.get("retry_in_ms")) if ms is not None
        ]
        if first := min(filter(None, times), default=None):
            self.wakes_ms[task] = first

    def crash_at(self, number: int) -> None:
        self.countdown = number
        self.crashed_at = ""

    def count_commit(self) -> bool:
        """Returns whether this is the commit to crash at."""
        with self._counting:
            is_last = self.countdown == 1
            self.countdown = max(0, self.countdown - 1)
        return is_last

    def describe_run(self) -> str:
        return f"after a crash at {self.crashed_at}" if self.crashed_at else "in another run without a crash"

    def is_parked(self, task: TaskRow) -> bool:
        """Returns whether a task is waiting without a worker, for example for an answer or a timer.

        `task` is a row of the operator's task list.
        """
        wake_ms = self.wakes_ms.get(task["id"])
        waits = bool(task["waiting_for"]) if wake_ms is None else wake_ms > now_ms()
        if self.awaited_events.get(task["id"]) and "event" not in task["waiting_for"]:
            return False
        return waits and task["status"] == "pending" and not task["waiting"] and not task.get("hold")


class TestWorker(Worker):
    def __init__(self, env: Mapping[str, str], controls: Controls, steps: StepMocks) -> None:
        super().__init__(
            env["MUSTER_URL"], env["MUSTER_KEY"], drain_timeout=0, signing_key=env["MUSTER_SIGNING_KEY"]
        )
        self._controls = controls
        self._steps = steps

    def _settings(self) -> Settings:
        """Ignores the developer's environment variables, which could add a health probe or a drain time."""
        return Settings(self._name or f"test-{id(self):x}", drain_seconds=0)

    def take_handlers(self, worker: Worker, mocks: Mapping[str, Handler]) -> None:
        self._name = worker._name
        self._is_strict = worker._is_strict
        for capability, handler in mocks.items():
            self.task(capability)(handler)
            if real := worker._handlers.get(capability):
                mock = self._handlers[capability]
                self._handlers[capability] = replace(
                    mock, declared_options=real.declared_options, is_trigger=real.is_trigger
                )
        self._handlers = {**worker._handlers, **self._handlers}

    def start(self) -> Future[None]:
        """Runs the worker in its own thread, so that a test needs no asyncio."""
        serving: Future[None] = Future()
        Thread(
            target=run_into_future, args=(serving, lambda: run_in_reused_loop(self.serve())), daemon=True
        ).start()
        return serving

    def _consumer(self, context: WorkerContext, registration: Registration, slots: int) -> Consumer:
        consumer = _TestConsumer(replace(context, chunk_interval=lambda: 0), registration, slots)
        consumer.controls = self._controls
        consumer.steps = self._steps
        return consumer


class _TestConsumer(Consumer):
    controls: Controls
    steps: StepMocks

    # Pretend that the worker is always full. A full worker gives a waiting task back to the server at once,
    # so a wait in a test is followed by a replay. A short sleep still keeps the task on the worker.
    def needs_slot(self) -> bool:
        return True

    async def send(self, action: Action, payload: Frame) -> None:
        controls = self.controls
        if (payload.get("records") or action == "complete") and controls.count_commit():
            return await self._crash(payload)
        controls.record_wake_conditions(payload)
        await super().send(action, payload)

    async def _crash(self, payload: Frame) -> None:
        """Simulates a crash: discards the request in `payload`, and ends this run of the handler.

        The task then goes back to the queue, as it would once the server gave up on a dead worker.
        """
        attempt = self._attempt_by_task_id[payload["task_id"]]
        records = [record for record in payload.get("records", []) if record["kind"] != "handler"]
        location = f"the {records[-1]['kind']} {records[-1]['name']!r}" if records else "the end"
        self.controls.crashed_at = f"{location} of {attempt.task['capability']!r}"
        # The request runs in a separate asyncio task, because ending the attempt cancels the caller.
        releasing = asyncio.create_task(super().send("release", {**attempt.claim, **FrameFields(delay_ms=0)}))
        attempt.end("lost", is_lost=True)
        await asyncio.shield(releasing)

    def _take_claim(self, claim: Assignment) -> None:
        task_id = claim["task"]["id"]
        self.controls.wakes_ms.pop(task_id, None)
        self.controls.claims.append(task_id)
        self.controls.worker_keys[task_id] = self.api.key.latest
        super()._take_claim(claim)
        self._attempt_by_task_id[task_id].step_mocks = self.steps
