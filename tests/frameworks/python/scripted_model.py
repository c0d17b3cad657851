"""A model behind OpenAI's chat completions, whose reply is a function of the request alone."""

import itertools
import json
from dataclasses import dataclass, field

import httpx2

BASE_URL = "http://model.invalid/v1"
USAGE = {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}

# As with a real model, a request that is sent again gets other ids.
_numbers = itertools.count(1)


def new_id(prefix):
    return f"{prefix}_scripted{next(_numbers):07}"


@dataclass
class Reply:
    text: str = ""
    # Pairs of a tool's name and its arguments.
    calls: list = field(default_factory=list)
    # Another status is an error of the provider, with `text` as its message.
    status: int = 200


def say(text):
    return Reply(text if isinstance(text, str) else json.dumps(text))


def call(name, /, **arguments):
    return Reply(calls=[(name, arguments)])


def text_of(message):
    content = message.get("content") or ""
    return content if isinstance(content, str) else "".join(block.get("text", "") for block in content)


class Request:
    """What a script looks at."""

    def __init__(self, body):
        self.body = body
        self.messages = body["messages"]
        self.tools = [tool["function"]["name"] for tool in body.get("tools") or []]
        self.system = " ".join(text_of(it) for it in self.messages if it["role"] in ("system", "developer"))
        asked = max((at for at, it in enumerate(self.messages) if it["role"] == "user"), default=-1)
        # The user's last message, and the tools' results since.
        self.text = text_of(self.messages[asked]) if asked >= 0 else ""
        self.results = [text_of(it) for it in self.messages[asked + 1 :] if it["role"] == "tool"]


def respond(body, reply):
    """The HTTP response that carries a reply, as a stream if the request asks for one."""
    if reply.status != 200:
        return httpx2.Response(reply.status, json={"error": {"message": reply.text, "type": "scripted"}})
    calls = [
        {"id": new_id("call"), "type": "function", "function": {"name": name, "arguments": json.dumps(given)}}
        for name, given in reply.calls
    ]
    head = {"id": new_id("chatcmpl"), "created": 1, "model": body["model"]}
    finish = "tool_calls" if calls else "stop"
    if not body.get("stream"):
        message = {"role": "assistant", "content": reply.text or None, "tool_calls": calls or None}
        choices = [{"index": 0, "message": message, "finish_reason": finish}]
        return httpx2.Response(
            200, json={**head, "object": "chat.completion", "choices": choices, "usage": USAGE}
        )
    middle = len(reply.text) // 2
    deltas = [{"content": text} for text in (reply.text[:middle], reply.text[middle:]) if text]
    deltas += [{"tool_calls": [{**it, "index": index}]} for index, it in enumerate(calls)]
    chunks = [{"choices": [{"index": 0, "delta": {"role": "assistant", **delta}}]} for delta in deltas]
    chunks += [
        {"choices": [{"index": 0, "delta": {}, "finish_reason": finish}]},
        {"choices": [], "usage": USAGE},
    ]
    events = [json.dumps({**head, "object": "chat.completion.chunk", **chunk}) for chunk in chunks]
    stream = "".join(f"data: {event}\n\n" for event in [*events, "[DONE]"])
    return httpx2.Response(200, content=stream, headers={"content-type": "text/event-stream"})
