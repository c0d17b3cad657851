"""Checks that the tokens which a model has stated count, although its answer was stopped or broke off."""

import asyncio
import json
import time
import uuid

import httpx2
import pytest
from comparison import Pattern, World
from scripted_model import USAGE

from muster_agents import TaskFailed


class InterruptedWorld(World):
    """Its model states the usage in its first chunk. It then waits if the message is "stop", and fails otherwise."""

    def serve(self, request):
        async def stream():
            for text, usage in (("So ", USAGE), ("far", None)):
                choices = [{"index": 0, "delta": {"role": "assistant", "content": text}}]
                chunk = {"id": "1", "object": "chat.completion.chunk", "created": 1, "model": "main"}
                yield f"data: {json.dumps({**chunk, 'choices': choices, 'usage': usage})}\n\n".encode()
            if "stop" in str(json.loads(request.content)["messages"][-1]):
                await asyncio.sleep(300)
            raise httpx2.ReadError("the connection was lost")

        return httpx2.Response(200, content=stream(), headers={"content-type": "text/event-stream"})


def check_interrupted_answers(comparison, handler):
    counted = {}
    for message in ("stop", "break"):
        name = uuid.uuid4().hex
        comparison._worlds[name] = InterruptedWorld(Pattern("", None, None, handler))
        task = comparison.server.client.submit("agent", message, conversation=name, tries_max=1)
        if message == "stop":
            assert any("far" in text for text in task.text_stream())
            task.cancel()
        deadline = time.monotonic() + 30
        while "tokens" not in task.usage()["own"] and time.monotonic() < deadline:
            time.sleep(0.05)
        counted[message] = task.usage()["own"].get("tokens")
    assert counted == {"stop": "15", "break": "15"}

    with pytest.raises(TaskFailed):
        task.result()
    [warning] = task.get()["warnings"]
    assert (warning["code"], "was interrupted" in warning["message"]) == ("usage_missing", True)
