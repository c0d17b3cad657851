"""A pydantic-ai agent behind AG-UI. Its model does what the user's last message names, and prints its prompts."""

import json
import sys

import uvicorn
from ag_ui.core import StateDeltaEvent
from pydantic import BaseModel
from pydantic_ai import Agent, DeferredToolRequests, RunContext, ToolReturn
from pydantic_ai.models.function import DeltaThinkingPart, DeltaToolCall, FunctionModel
from pydantic_ai.ui import StateDeps
from pydantic_ai.ui.ag_ui import AGUIAdapter
from starlette.applications import Starlette
from starlette.routing import Route

FIELDS = ["part_kind", "content", "signature", "tool_name", "args"]


class State(BaseModel):
    log: list[str] = []


async def model(messages, _info):
    parts = [part for message in messages for part in message.parts]
    print(json.dumps([[getattr(part, field, None) for field in FIELDS] for part in parts], default=repr))
    # Not the note that pydantic-ai adds when the tools change.
    last = next(part for part in reversed(parts) if "<system>" not in str(part.content))
    if last.part_kind == "user-prompt" and last.content in ["look", "pay", "locate"]:
        yield {0: DeltaThinkingPart(content="Hm.", signature="signed")}
        yield {1: DeltaToolCall(name=last.content, json_args='{"z":', tool_call_id=f"call-{len(parts)}")}
        yield {1: DeltaToolCall(json_args=" 1}")}
    else:
        yield "It is "
        yield "done."


agent = Agent(
    FunctionModel(stream_function=model), deps_type=StateDeps[State], output_type=[str, DeferredToolRequests]
)


def logged(context, name):
    event = StateDeltaEvent(delta=[{"op": "add", "path": "/log/-", "value": name}])
    return ToolReturn(f"after {context.deps.state.log}", metadata=[event])


@agent.tool
def look(context: RunContext[StateDeps[State]], z: int):
    return logged(context, f"look {z}")


@agent.tool(requires_approval=True)
def pay(context: RunContext[StateDeps[State]], z: int):
    return logged(context, f"pay {z}")


async def run(request):
    return await AGUIAdapter.dispatch_request(request, agent=agent, deps=StateDeps(State()))


uvicorn.run(
    Starlette(routes=[Route("/agent/", run, methods=["POST"])]), port=int(sys.argv[1]), access_log=False
)
