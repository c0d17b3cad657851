"""One task's callback runs in the context of another task, as it does with a client that both tasks share."""

import asyncio
import contextlib

from test_error_handling import HandlerTest, StoredTask

from muster_agents import Fatal
from muster_agents._operations.meters import exempt_from_budget, is_budget_exempt


class SharedClient:
    """Starts its reader on first use, so the reader inherits the context of the first user."""

    def __init__(self):
        self._calls = asyncio.Queue()
        self.reader = None

    async def call(self, callback):
        self.reader = self.reader or asyncio.create_task(self._read())
        done = asyncio.Event()
        self._calls.put_nowait((callback, done))
        await done.wait()

    async def _read(self):
        while True:
            callback, done = await self._calls.get()
            with contextlib.suppress(Fatal):
                await callback()
            done.set()


class SharedCallbacks(HandlerTest):
    async def asyncSetUp(self):
        self.client = SharedClient()

        async def use_first(task):
            with exempt_from_budget(task._attempt):
                await task.step("connect", self.client.call, lambda: asyncio.sleep(0))

        await StoredTask("other-task").attempt(use_first)
        self.addCleanup(self.client.reader.cancel)

    async def test_output_belongs_to_the_only_running_step(self):
        async def order(task):
            await task.step("fetch", self.client.call, lambda: task.write("hello"))

        self.assertEqual((await self.task.attempt(order), self.task.text), ("complete", "hello"))

    async def test_the_task_fails_if_several_steps_could_have_written(self):
        async def order(task):
            await asyncio.gather(
                task.step("wait", asyncio.Event().wait),
                task.step("fetch", self.client.call, lambda: task.write("hello")),
            )

        await asyncio.wait_for(self.task.attempt(order), 10)
        self.assertIn("cannot determine which step", self.task.ending["error"]["message"])

    async def test_another_tasks_exemption_from_budgets_does_not_apply(self):
        exemptions = []

        async def order(task):
            async def note_exemption():
                exemptions.append(is_budget_exempt.get(task._attempt))

            await self.client.call(note_exemption)

        await self.task.attempt(order)
        self.assertEqual(exemptions, [False])
