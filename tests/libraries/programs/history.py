"""Reads conversations as JSON. Prints their message lists or, given a model's URL, the frameworks' answers."""

import asyncio
import json
import sys
from unittest.mock import Mock

from muster_agents import History
from muster_agents._replay.records import FORMAT


async def answer(conversations, url):
    # Here, since importing them takes seconds.
    import agents
    import pydantic_ai
    from openai import AsyncOpenAI
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from muster_agents.openai_agents._memory import Memory
    from muster_agents.pydantic_ai._memory import input_of

    client = AsyncOpenAI(base_url=url, api_key="none")
    agents.set_tracing_disabled(True)
    of_openai = agents.Agent("a", model=agents.OpenAIChatCompletionsModel("m", client))
    # pydantic-ai adds a system message of its own about tools that the history has and the agent lacks.
    exchanges = [exchange for turns in conversations for exchange in History.of(turns).exchanges()]
    names = {call.name for exchange in exchanges for call in exchange.calls}
    tools = [pydantic_ai.Tool(lambda: None, name=name) for name in names]
    model = OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client))
    of_pydantic = pydantic_ai.Agent(model, tools=tools)
    task = Mock()
    task._attempt.has_steering_check = False
    task._attempt.replay.records.oldest_format = FORMAT
    answers = []
    for turns in conversations:
        items = Memory(task, None, of_openai)._items_of(turns)
        messages, prompt = input_of([], History.of(turns).exchanges())
        first = await agents.Runner.run(of_openai, items)
        second = await of_pydantic.run(prompt, message_history=messages)
        answers.append([first.final_output, second.output])
    return answers


def lists(history):
    return {"openai": history.openai(), "anthropic": history.anthropic(), "aiSdk": history.ai_sdk()}


conversations = json.load(sys.stdin.buffer)
if len(sys.argv) > 1:
    print(json.dumps(asyncio.run(answer(conversations, sys.argv[1]))))
else:
    print(json.dumps([lists(History.of(turns)) for turns in conversations]))
