"""The scripted model behind OpenAI's Responses API, beside chat completions."""

import json
from dataclasses import dataclass, field

import httpx2
from comparison import World
from scripted_model import Reply, Request, new_id

USAGE = {
    "input_tokens": 10,
    "input_tokens_details": {"cached_tokens": 4, "cache_write_tokens": 0},
    "output_tokens": 5,
    "output_tokens_details": {"reasoning_tokens": 2},
    "total_tokens": 15,
}


@dataclass
class ItemReply(Reply):
    """Has output items that chat completions lack. They get their ids here."""

    items: list = field(default_factory=list)


def act(type, **fields):
    return ItemReply(items=[{"type": type, "call_id": new_id("call"), "status": "completed", **fields}])


class ResponsesWorld(World):
    def __post_init__(self):
        super().__post_init__()
        # By a response's id, the conversation up to its end.
        self._stored = {}

    def serve(self, request):
        if not request.url.path.endswith("/responses"):
            return super().serve(request)
        body = json.loads(request.content)
        self.note_request(body)
        previous = body.get("previous_response_id")
        items = [*(self._stored[previous] if previous else []), *body["input"]]
        reply = self.pattern.script(_as_chat_request(body, items))
        response = {
            "id": new_id("resp"),
            "object": "response",
            "created_at": 1,
            "model": body["model"],
            "status": "completed",
            "output": _output(reply),
            "usage": USAGE,
        }
        self._stored[response["id"]] = [*items, *response["output"]]
        if not body.get("stream"):
            return httpx2.Response(200, json=response)
        events = [
            {"type": "response.reasoning_summary_text.delta", "delta": "Thinking."},
            {"type": "response.output_text.delta", "delta": reply.text},
            {"type": "response.completed", "response": response},
        ]
        stream = "".join(f"data: {json.dumps(event)}\n\n" for event in events)
        return httpx2.Response(200, content=stream, headers={"content-type": "text/event-stream"})


def _as_chat_request(body, items):
    messages = [{"role": "system", "content": body.get("instructions")}]
    for item in items:
        if "role" in item:
            messages.append(item)
        elif item["type"].endswith(("_output", "_response")):
            output = item.get("output", item.get("approve"))
            messages.append({"role": "tool", "content": output if isinstance(output, str) else "no text"})
    tools = [{"function": {"name": tool.get("name", tool["type"])}} for tool in body["tools"]]
    return Request({**body, "messages": messages, "tools": tools})


def _output(reply):
    summary = [{"type": "summary_text", "text": "Thinking."}]
    items = [{"type": "reasoning", "summary": summary, "encrypted_content": new_id("sealed")}]
    items += getattr(reply, "items", [])
    if reply.text:
        content = [{"type": "output_text", "text": reply.text, "annotations": []}]
        items.append({"type": "message", "role": "assistant", "status": "completed", "content": content})
    for name, given in reply.calls:
        items.append(
            {"type": "function_call", "call_id": new_id("call"), "name": name, "arguments": json.dumps(given)}
        )
    return [{"id": new_id("item"), **item} for item in items]
