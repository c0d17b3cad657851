"""Checks that the tokens of an answer count, although it was stopped or broke off."""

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
    """Its model states the usage in its first chunk, unless the message is "unstated". It then waits or fails."""

    def serve(self, request):
        message = str(json.loads(request.content)["messages"][-1])

        async def stream():
            for text, usage in (("So ", None if "unstated" in message else USAGE), ("far", None)):
                choices = [{"index": 0, "delta": {"role": "assistant", "content": text}}]
                chunk = {"id": "1", "object": "chat.completion.chunk", "created": 1, "model": "main"}
                yield f"data: {json.dumps({**chunk, 'choices': choices, 'usage': usage})}\n\n".encode()
            if "stop" in message:
                await asyncio.sleep(300)
            raise httpx2.ReadError("the connection was lost")

        return httpx2.Response(200, content=stream(), headers={"content-type": "text/event-stream"})


def check_interrupted_answers(comparison, handler):
    counted = {}
    for message in ("stop", "break", "unstated" + " word" * 80):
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

    stopped, broken, estimated = counted.values()
    assert (stopped, broken) == ("15", "15")
    # The prompt has about 400 characters.
    assert 100 < int(estimated) < 120
    with pytest.raises(TaskFailed):
        task.result()
