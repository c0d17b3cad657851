"""How long a task sleeps when its children cannot be created yet."""

import asyncio
import unittest
from types import SimpleNamespace

from muster_agents._attempt.attempt import Attempt
from muster_agents._worker.supervisor import supervise
from muster_agents._worker.task import Task

REFUSALS = {
    "budget": {"reason": "budget_spent", "wait_ms": 3_600_000},
    "room": {"reason": "limit_reached", "setting": "limits.open_children_max", "limit": 1},
}


class Parking(unittest.IsolatedAsyncioTestCase):
    async def test_a_task_is_not_parked_during_a_request_that_the_end_of_another_child_has_started(self):
        requests = []
        sent = {}

        async def request(_method, _path, body):
            requests.append(body)
            if len(requests) == 1:
                # This timer fires while the supervisor holds the task's slot.
                attempt.loop.call_later(0.001, attempt.children.on_child_ended)
            else:
                await asyncio.sleep(0.1)
            return [{"refusal": REFUSALS[child["task"]["capability"]]} for child in body["children"]]

        async def send(action, fields):
            sent[action] = fields

        api = SimpleNamespace(request=request)
        transport = SimpleNamespace(
            clock_lead_ms=0, api=api, negotiator=None, send=send, needs_slot=lambda: True
        )
        task = {"id": "parent", "input": None, "external_client": None, "client_agent_id": "client"}
        attempt = Attempt(transport, {"task": task, "attempt": 1, "last_seq": 0, "key_seed": ""})
        await supervise(attempt, lambda: asyncio.gather(*map(Task(attempt).call, REFUSALS)))
        self.assertEqual(sent["release"]["sleep_ms"], 5_000)
        self.assertEqual(len(requests), 2)
