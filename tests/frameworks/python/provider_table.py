"""Runs the cases of lib/provider-cases.mjs with a framework's real provider classes, against the mock provider."""

import asyncio
import functools
import json
import math
import os

import httpx
import pytest

from muster_agents import TaskFailed, Worker
from muster_agents.testing import TestServer

_http = httpx.Client(trust_env=False, verify=False)
cancelled = []


def each_case(*apis):
    cases = [it for it in json.loads(os.environ["TEST_PROVIDER_CASES"]) if not apis or it["api"] in apis]
    return pytest.mark.parametrize("case", cases, ids=lambda case: f"{case['api']}: {case['name']}")


def lane(*replies):
    return _http.post(os.environ["TEST_PROVIDER_URL"], json=replies).text


def requests_to(url):
    return _http.get(url).json()


async def cancel(order: str = "all") -> str:
    """Cancels an order."""
    cancelled.append(order)
    return f"cancelled {order}"


async def refund(order: str) -> str:
    """Refunds an order."""
    raise AssertionError("the denied tool has run")


async def report():
    """Returns statistics."""
    deep = functools.reduce(lambda inner, _: [inner], range(70), 1)
    return {"mean": math.nan, "range": (-math.inf, 2**70), 7: {"a\0"}, "deep": deep}


def cost(model, usage):
    return usage.cached_tokens + usage.cache_write_tokens + usage.reasoning_tokens


def in_short(part):
    match part:
        case {"type": "text", "extra": {"responses": {"phase": phase}}}:
            return f"{phase}: {part['text']}"
        case {"type": "tool_call"}:
            return f"{part['name']} {json.loads(part['arguments'])['order']}"
    event = part.get("event", {})
    return part.get("output") or part.get("url") or event.get("url") or event.get("finish_reason")


class Table:
    def __init__(self, server: TestServer):
        self.server = server
        worker = Worker()

        @worker.task("provided")
        async def handler(task):
            await self.handler(task)

        server.serve(worker)

    def run(self, handler, **options):
        """Returns the task, and its outcome unless it failed."""
        self.handler = handler
        cancelled.clear()
        task = self.server.client.submit("provided", "go", **options)
        self.server._settle()
        for question in task.questions():
            answer = {"question": question["id"], "value": False, "reason": "Offer a voucher"}
            headers = {"authorization": f"Bearer {self.server._keys['MUSTER_CLIENT_KEY']}"}
            url = f"{self.server.url}/api/v1/tasks/{task.id}/answers"
            _http.post(url, json={"answers": [answer]}, headers=headers).raise_for_status()
        try:
            return task, self.server._finish(task, (), {})
        except TaskFailed:
            return task, None

    def check(self, case, agent_at, natively, run):
        expected = case["expected"]
        if case.get("isNative"):
            url, status = lane(*case["replies"]), "completed"
            try:
                asyncio.run(natively(agent_at(case["api"], url)))
            except Exception:
                status = "failed"
            expected = {**expected, "status": status, "requests": len(requests_to(url))}
        url = lane(*case["replies"])
        agent = agent_at(case["api"], url)
        accepts_truncated = "error" not in expected
        task, outcome = self.run(lambda task: run(task, agent, cost=cost, accept_truncated=accepts_truncated))
        requests = requests_to(url)
        assert requests
        seen = {
            "status": "completed" if outcome else "failed",
            "error": "error" in expected and task.get()["error"]["type"],
            "text": outcome and outcome.text,
            "requests": len(requests),
            "cancelled": cancelled,
            "usage": "usage" in expected and {name: str(it) for name, it in task.usage()["own"].items()},
            "shown": "shown" in expected and outcome and list(filter(None, map(in_short, outcome.parts))),
            "warnings": outcome and [warning["code"] for warning in outcome.warnings],
            "told": [word for word in expected.get("told", ()) if word in json.dumps(requests[-1])],
        }
        seen = {name: seen[name] for name in expected}
        assert seen == expected, f"expected {expected}, but got {seen}"
