"""What every adapter does with the message of a turn that the application has refused."""

from comparison import Pattern
from context_cases import codes_of
from scripted_model import say

from muster_agents import Fatal
from muster_agents._worker.pricing import requiring_price

LATE_SLEEP = "a sleep of 1 ms would end after the deadline that the task's caller has set"


def check_refused_messages(comparison, run_agent):
    errors = {
        "explained": Fatal("no", user_message="No."),
        "overslept": Fatal(LATE_SLEEP, client_fault=True),
        "blamed": Fatal("no", client_fault=True),
    }

    async def handler(world, task):
        if task.text in errors:
            raise errors[task.text]
        if task.text == "unpaid":
            await requiring_price(None, 1)(task)
        await run_agent(world, task)

    turns = ("explained", "overslept", "unpaid", "blamed", "hello")
    world = comparison.on_muster(Pattern("refused", lambda _: say("Hi."), None, handler, turns))
    assert world.results[:-1] == [{"failed": "Fatal"}] * 4

    sent = str(world.requests[-1]["messages"])
    assert [text for text in turns if text not in sent] == ["blamed"]
    assert codes_of(world.outcomes[0]) == []
