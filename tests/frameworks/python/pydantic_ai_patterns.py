"""What the patterns of pydantic-ai share: a model, scripts for it, and the two ways to run an agent."""

import base64
import os
import uuid

import pytest
from comparison import Pattern, World
from pydantic_ai import BinaryContent, DeferredToolResults, Tool
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from scripted_model import Reply, say, text_of

from muster_agents import TaskFailed
from muster_agents.pydantic_ai import run

os.environ.update(PYDANTIC_AI_NO_BANNER="1", PYDANTIC_AI_NO_VERSION_CHECK="1")

# The users' messages, and the prompt of a sub-agent.
PROMPTS = ("one", "two", "three", "go")
PNG = b"\x89PNG" + bytes(range(256))
PNG_URL = f"data:image/png;base64,{base64.b64encode(PNG).decode()}"


def model(world, name="main"):
    return OpenAIChatModel(name, provider=OpenAIProvider(openai_client=world.client))


def report(request, prompt, since):
    return say(" ".join([f"{prompt}:", *(text_of(it) for it in since if it["role"] == "tool")]))


def replies(*planned, **by_model):
    """A script that gives these replies in each turn, and then says the prompt and the tools' results."""

    def script(request):
        messages = request.messages
        start = max(at for at, it in enumerate(messages) if it["role"] == "user" and text_of(it) in PROMPTS)
        own = by_model.get(request.body["model"], planned)
        number = sum(it["role"] == "assistant" for it in messages[start:])
        reply = own[number] if number < len(own) else report
        return reply(request, text_of(messages[start]), messages[start:]) if callable(reply) else reply

    return script


def is_approved(prompt):
    return "999" not in prompt


def approve_natively(ctx, requests):
    approvals = {call.tool_call_id: is_approved(call.args_as_json_str()) for call in requests.approvals}
    return DeferredToolResults(approvals=approvals)


def prompt_of(message):
    if isinstance(message, str):
        return message
    return [it.get("text") or BinaryContent.from_data_uri(it["url"]) for it in message["parts"]]


def plain(output):
    return output.model_dump(mode="json") if hasattr(output, "model_dump") else output


class Native:
    """Runs agents as an application without Muster does. Each agent gets the messages of its own last run."""

    def __init__(self):
        self.histories = {}
        self.message = None

    async def answer(self, agent, **options):
        history = self.histories.get(agent.name)
        result = await self._run(agent, prompt_of(self.message), message_history=history, **options)
        self.histories[agent.name] = result.all_messages()
        return result.output

    async def ask(self, agent, prompt, **options):
        return (await self._run(agent, prompt, **options)).output

    async def _run(self, agent, prompt, capabilities=(), **options):
        capabilities = [*capabilities, HandleDeferredToolCalls(approve_natively, id="approvals")]
        return await agent.run(prompt, capabilities=capabilities, infer_name=False, **options)


class OnMuster:
    def __init__(self, task):
        self.task = task
        self.message = task.text

    async def answer(self, agent, **options):
        return await run(self.task, agent, **options)

    async def ask(self, agent, prompt, **options):
        return await run(self.task, agent, prompt=prompt, **options)


def pattern(script, check, **fields):
    """Makes a pattern of `async (world, runner) -> output`, which answers one turn."""

    def of(turn):
        async def natively(world):
            runner = Native()

            async def answer(message):
                runner.message = message
                return plain(await turn(world, runner))

            return answer

        async def on_muster(world, task):
            return plain(await turn(world, OnMuster(task)))

        def checked(world):
            assert check(world), (world.results, world.effects, [it.parts for it in world.outcomes][:1])

        return Pattern(
            turn.__name__, script, natively, on_muster, answer=is_approved, check=checked, **fields
        )

    return of


class Chat:
    """A conversation whose turns have all their tries."""

    def __init__(self, comparison, script, handler):
        self.server, self.name = comparison.server, uuid.uuid4().hex
        self.world = comparison._worlds[self.name] = World(Pattern("chat", script, None, handler))

    def send(self, text):
        return self.server.run("agent", text, conversation=self.name, answers=lambda _: True)

    def failure(self, text):
        with pytest.raises(TaskFailed) as raised:
            self.send(text)
        return raised.value

    @property
    def said(self):
        return [(it["role"], text_of(it)) for it in self.world.requests[-1]["messages"]]


def tool(world, name, result=None):
    def act(n: int = 0):
        world.effect(name, n)
        return f"{name} {n} done" if result is None else result

    act.__name__ = name
    return act


def together(*calls):
    return Reply(calls=[it.calls[0] for it in calls])


def approved(world, name="pay"):
    """A tool that parks the task, so that all before it is replayed."""
    return Tool(tool(world, name), requires_approval=True)


def texts(world):
    return [outcome.text for outcome in world.outcomes]


def shown(world):
    """The first turn's calls, each as its tool's name and its result."""
    parts = world.outcomes[0].parts
    results = {it["call"]: it for it in parts if it["type"] == "tool_result"}
    return [
        (
            call["name"],
            next(
                results[call["id"]][it] for it in ("output", "error", "denied") if it in results[call["id"]]
            ),
        )
        for call in parts
        if call["type"] == "tool_call"
    ]


def last_request(world):
    return str(world.requests[-1]["messages"])
