"""Agents in those patterns of the OpenAI Agents SDK's manual that need the Responses API."""

import asyncio
import base64
import json

from agents import (
    Agent,
    ApplyPatchTool,
    Computer,
    ComputerTool,
    CustomTool,
    HostedMCPTool,
    ImageGenerationTool,
    ShellTool,
    ToolOutputFileContent,
    ToolOutputImage,
    WebSearchTool,
    function_tool,
)
from openai_agents_runs import checks, in_turn, parts, pattern, texts, tool
from pydantic import BaseModel
from scripted_model import call, say
from scripted_responses import ItemReply, act

PNG = base64.b64encode(b"\x89PNG" + bytes(range(256))).decode()
IMAGE_URL = f"data:image/png;base64,{PNG}"
PHOTO = {
    "parts": [{"type": "text", "text": "one"}, {"type": "file", "url": IMAGE_URL, "media_type": "image/png"}]
}


def items(request, type):
    return [item for item in request["input"] if item.get("type") == type]


@pattern(in_turn(call("scan"), call("pay")), responses=True, turns=(PHOTO, "two", "three"))
def reasoning_and_images(world):
    scan = [ToolOutputImage(image_url=IMAGE_URL), ToolOutputFileContent(file_data=PNG, filename="scan.pdf")]
    return Agent(
        "a", model="gpt-5", tools=[tool(world, "scan", scan), tool(world, "pay", needs_approval=True)]
    )


@checks(reasoning_and_images)
def _(world):
    last = world.requests[-1]
    assert last["reasoning"], "a model that is named has default settings"
    assert len([item["encrypted_content"] for item in items(last, "reasoning")]) == 8
    assert last["input"][0]["content"][1]["image_url"] == IMAGE_URL
    assert items(last, "function_call_output")[0]["output"][0] == {
        "type": "input_image",
        "image_url": IMAGE_URL,
    }
    assert PNG not in json.dumps([outcome.parts for outcome in world.outcomes])
    assert parts(world, "reasoning")[0]["text"] == "Thinking."
    assert world.results[0]["usage"] == [3, 45, 12]


@pattern(
    lambda request: say(f"{len(request.messages)}") if request.results else call("pay"),
    responses=True,
)
def chained_responses(world):
    return Agent("a", tools=[tool(world, "pay", needs_approval=True)]), {"auto_previous_response_id": True}


@checks(chained_responses)
def _(world):
    assert [len(request["input"]) for request in world.requests] == [1] * 6
    assert texts(world) == ["3", "6", "9"]


def hosted(request):
    if request.results:
        image = {"type": "image_generation_call", "status": "completed", "result": PNG}
        return ItemReply("Drawn.", items=[image])
    search = {"type": "web_search_call", "status": "completed", "action": {"type": "search", "query": "cats"}}
    asking = {"type": "mcp_approval_request", "server_label": "wiki", "name": "edit", "arguments": "{}"}
    return ItemReply(items=[search, asking])


@pattern(hosted, responses=True)
def hosted_tools(world):
    wiki = {
        "type": "mcp",
        "server_label": "wiki",
        "server_url": "http://wiki.invalid",
        "require_approval": "always",
    }
    tools = [WebSearchTool(), HostedMCPTool(wiki), ImageGenerationTool({"type": "image_generation"})]
    return Agent("a", tools=tools)


@checks(hosted_tools)
def _(world):
    assert [item["approve"] for item in items(world.requests[-1], "mcp_approval_response")] == [True] * 3
    assert len(items(world.requests[-1], "web_search_call")) == 3
    assert [part["url"] for part in parts(world, "file")] == [IMAGE_URL] * 3


class Editor:
    def __init__(self, world):
        self.world = world

    def create_file(self, operation):
        self.world.effect("created", operation.path)
        return "created"


@pattern(
    in_turn(
        lambda: act("apply_patch_call", operation={"type": "create_file", "path": "a.txt", "diff": "+a"}),
        lambda: act("custom_tool_call", name="sql", input="SELECT 1"),
        lambda: act("shell_call", action={"commands": ["make"]}),
    ),
    responses=True,
)
def shell_patch_and_custom_tools(world):
    def execute(request):
        world.effect("ran", request.data.action.commands)
        return "built"

    def query(_context, text):
        world.effect("queried", text)
        raise LookupError("no table")

    shell = ShellTool(executor=execute, needs_approval=True)
    return Agent("a", tools=[ApplyPatchTool(Editor(world)), CustomTool("sql", "", query), shell])


@checks(shell_patch_and_custom_tools)
def _(world):
    assert world.effects == [["created", "a.txt"], ["queried", "SELECT 1"], ["ran", ["make"]]] * 3
    assert [part["name"] for part in parts(world, "tool_call")] == ["apply_patch", "sql", "shell"] * 3
    assert [part["call"] for part in parts(world, "tool_result")] == [
        it["id"] for it in parts(world, "tool_call")
    ]


class Screen(Computer):
    double_click = scroll = type = wait = move = keypress = drag = None

    def __init__(self, world):
        self.world = world

    def click(self, x, y, button):
        self.world.effect("clicked", x, y, button)

    def screenshot(self):
        self.world.effect("looked")
        return PNG


CLICK = {"type": "click", "x": 1, "y": 2, "button": "left"}


@pattern(
    in_turn(lambda: act("computer_call", actions=[CLICK], pending_safety_checks=[]), call("pay")),
    responses=True,
)
def computer_use(world):
    tools = [ComputerTool(Screen(world)), tool(world, "pay", needs_approval=True)]
    return Agent("a", model="gpt-5.4", tools=tools)


@checks(computer_use)
def _(world):
    assert world.effects == [["clicked", 1, 2, "left"], ["looked"], ["pay"]] * 3
    assert items(world.requests[-1], "computer_call_output")[0]["output"]["image_url"] == IMAGE_URL
    assert PNG not in json.dumps([outcome.parts for outcome in world.outcomes])


class Receipt(BaseModel):
    number: int


def failing(request):
    if request.text == "three":
        return call("crash")
    return in_turn(call("fail" if request.text == "one" else "hang"), call("typed"), call("pay"))(request)


@pattern(failing, responses=True)
def failing_tools(world):
    async def fail():
        world.effect("failed")
        raise OSError("no disk")

    handled = function_tool(fail, failure_error_function=lambda _, error: f"Sorry, {error}")
    crash = function_tool(fail, name_override="crash", failure_error_function=None)
    typed = function_tool(fail, name_override="typed", output_type=Receipt)

    @function_tool(timeout=0.05)
    async def hang():
        await asyncio.Event().wait()

    return Agent("a", tools=[handled, crash, typed, hang, tool(world, "pay", needs_approval=True)])


@checks(failing_tools)
def _(world):
    assert texts(world)[0].startswith("one: Sorry, no disk; ")
    assert "timed out" in texts(world)[1] and texts(world)[1].endswith("pay done")
    assert world.results[2] == {"failed": "UserError"}
