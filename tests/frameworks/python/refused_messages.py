"""What every adapter does with the message of a turn that the application has refused."""

from comparison import Pattern
from context_cases import codes_of
from scripted_model import say

from muster_agents import Fatal

OPTIONS = {"explained": {"user_message": "No."}, "blamed": {"client_fault": True}, "broken": {}}


def check_refused_messages(comparison, run_agent):
    async def handler(world, task):
        if task.text in OPTIONS:
            raise Fatal("no", **OPTIONS[task.text])
        await run_agent(world, task)

    turns = ("broken", "explained", "one", "blamed", "two")
    world = comparison.on_muster(Pattern("refused", lambda _: say("Hi."), None, handler, turns))
    sent = str(world.requests[-1]["messages"])
    assert [text for text in turns if text in sent] == ["broken", "one", "two"]
    assert list(map(codes_of, world.outcomes)) == [["history_shortened"], []]
