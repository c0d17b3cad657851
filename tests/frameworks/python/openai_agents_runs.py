"""Runs an agent of the OpenAI Agents SDK natively, as the SDK's manual does over several turns, and on Muster."""

import dataclasses

import agents
from agents import OpenAIProvider, RunConfig, RunContextWrapper, Runner, function_tool
from comparison import Pattern
from pydantic_core import to_jsonable_python
from scripted_model import say

from muster_agents import openai_agents

agents.set_tracing_disabled(True)


def config(world, responses=False, **settings):
    provider = OpenAIProvider(openai_client=world.client, use_responses=responses)
    return RunConfig(model_provider=provider, **settings)


def tool(world, name, result=None, **options):
    async def act():
        world.effect(name)
        return f"{name} done" if result is None else result

    return function_tool(act, name_override=name, **options)


def in_turn(*replies):
    """A script that gives one reply for each result so far, and then repeats the results."""

    def script(request):
        if len(request.results) < len(replies):
            reply = replies[len(request.results)]
            return reply() if callable(reply) else reply
        return say(f"{request.text}: {'; '.join(request.results)}")

    return script


def by_agent(**scripts):
    """Chooses a script by the first word of the agent's instructions."""
    return lambda request: scripts[request.system.split()[0]](request)


def parts(world, type):
    return [part for outcome in world.outcomes for part in outcome.parts if part["type"] == type]


def texts(world):
    return [outcome.text for outcome in world.outcomes]


def _as_input(message):
    if isinstance(message, str):
        return {"role": "user", "content": message}
    text, image = message["parts"]
    content = [
        {"type": "input_text", "text": text["text"]},
        {"type": "input_image", "image_url": image["url"], "detail": "auto"},
    ]
    return {"role": "user", "content": content}


def _result(output, wrapper):
    usage = wrapper.usage
    tokens = [usage.requests, usage.total_tokens, usage.input_tokens_details.cached_tokens]
    return to_jsonable_python({"output": output, "context": wrapper.context, "usage": tokens})


def pattern(script, *, responses=False, settings=None, context_type=None, use_last_agent=True, **fields):
    """Decorates a function from a world to an agent, or to an agent and the options of its runs."""

    def prepare(build, world):
        built = build(world)
        agent, options = built if isinstance(built, tuple) else (built, {})
        return agent, {"run_config": config(world, responses, **(settings or {})), **options}

    async def natively(build, world):
        agent, options = prepare(build, world)
        context, items, response_id = context_type and context_type(), [], None

        async def turn(message):
            nonlocal agent, items, response_id
            chain = {"previous_response_id": response_id} if options.get("auto_previous_response_id") else {}
            input = [*([] if chain else items), _as_input(message)]
            result = await Runner.run(agent, input, context=context, **chain, **options)
            while result.interruptions:
                state = result.to_state()
                for item in result.interruptions:
                    decide = state.approve if world.pattern.answer(f"Run {item.name} ") else state.reject
                    decide(item)
                result = await Runner.run(agent, state, **options)
            items, response_id = result.to_input_list(), result.last_response_id
            agent = result.last_agent if use_last_agent else agent
            return _result(result.final_output, result.context_wrapper)

        return turn

    async def on_muster(build, world, task):
        agent, options = prepare(build, world)
        wrapper = RunContextWrapper(context_type and context_type(**await task.state()))
        try:
            output = await openai_agents.run(
                task, agent, context=wrapper, use_last_agent=use_last_agent, **options
            )
        except agents.UserError:
            # Uncaught, a tool's error would use up the task's tries, and fail it with that as its code.
            return {"failed": "UserError"}
        if context_type:
            task.keep(dataclasses.asdict(wrapper.context))
        return _result(output, wrapper)

    return lambda build: Pattern(
        build.__name__,
        script,
        lambda world: natively(build, world),
        lambda world, task: on_muster(build, world, task),
        **fields,
    )


def checks(checked):
    """Decorates the function that asserts what a pattern is about."""

    def attach(function):
        checked.check = function

    return attach


def outputs(world):
    return [result.get("output", result) for result in world.results]
