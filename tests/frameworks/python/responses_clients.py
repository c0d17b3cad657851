"""Asks with Python's clients of the Responses API, all with their defaults, and prints what they got."""

import asyncio
import json
import sys

import agents
import openai
import pydantic_ai

MODEL = sys.argv[1]
agents.set_tracing_disabled(True)


def pay(eur: int) -> str:
    """Pays."""
    return f"{eur} paid"


async def failure_of(running):
    try:
        return await running
    except (openai.APIError, pydantic_ai.ModelAPIError) as error:
        return "Discard the partial answer" in str(error)


async def with_openai():
    responses = openai.AsyncOpenAI().responses

    async def streamed(**request):
        async with responses.stream(**request) as stream:
            numbers = [event.sequence_number async for event in stream]
            return numbers, await stream.get_final_response()

    asked = await responses.create(model=MODEL, input="tool")
    result = {"type": "function_call_output", "call_id": asked.output[0].call_id, "output": "Oslo"}
    _, answered = await streamed(model=MODEL, input=[result], previous_response_id=asked.id)
    numbers, crashed = await streamed(model=MODEL, input="crash", background=True)
    for number in numbers:
        rest, resumed = await streamed(response_id=crashed.id, starting_after=number)
        assert (rest, resumed.output_text) == (numbers[number + 1 :], crashed.output_text)
    return [answered.output_text, crashed.output_text, await failure_of(streamed(model=MODEL, input="crash"))]


async def with_agents_sdk():
    approvals = agents.HostedMCPTool(
        tool_config={"type": "mcp", "server_label": "muster"}, on_approval_request=lambda _: {"approve": True}
    )
    agent = agents.Agent(
        name="a", instructions="Help.", model=MODEL, tools=[agents.function_tool(pay), approvals]
    )

    async def streamed(text):
        run = agents.Runner.run_streamed(agent, text)
        async for _ in run.stream_events():
            pass
        return run

    first = await agents.Runner.run(agent, "tool")
    runs = [
        first,
        await agents.Runner.run(agent, [*first.to_input_list(), {"role": "user", "content": "all"}]),
        await agents.Runner.run(agent, "tool", previous_response_id=first.last_response_id),
        await agents.Runner.run(agent, "tool", conversation_id="c"),
        await agents.Runner.run(agent, "named", conversation_id="c"),
        await agents.Runner.run(agent, "approve"),
        await streamed("tool"),
        await streamed("crash"),
    ]
    return [run.final_output for run in runs]


async def with_pydantic_ai():
    agent = pydantic_ai.Agent(f"openai:{MODEL}", instructions="Help.", tools=[pay])

    async def streamed(text):
        async with agent.run_stream(text) as run:
            return await run.get_output()

    first = await agent.run("tool")
    chaining = {"openai_previous_response_id": "auto"}
    chained = await agent.run("tool", model_settings=chaining)
    runs = [
        first,
        await agent.run("all", message_history=first.all_messages()),
        chained,
        await agent.run("new", message_history=chained.all_messages(), model_settings=chaining),
        await agent.run("crash"),
    ]
    return [*(run.output for run in runs), await streamed("tool"), await failure_of(streamed("crash"))]


async def main():
    for each in await asyncio.gather(with_openai(), with_agents_sdk(), with_pydantic_ai()):
        print(json.dumps(each))


asyncio.run(main())
