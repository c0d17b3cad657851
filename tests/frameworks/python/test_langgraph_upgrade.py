"""A task that a library of format 0 has parked in a checkpoint is finished by this one.

The fixture is that task's checkpoint. To record it, run this file with that library beside `muster dev`.
"""

import json
import sys
from pathlib import Path

from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from muster_agents import Client, Worker
from muster_agents.langgraph import run

FIXTURE = Path(__file__).with_name("langgraph_parked.json")


async def mail(task, effects):
    def draft(state):
        effects.append("draft")
        return {"messages": [AIMessage("Draft. ")]}

    def send(state):
        if interrupt({"approve": "Send?"}):
            effects.append("send")
            return {"messages": [AIMessage("Sent.")]}

    graph = StateGraph(MessagesState).add_sequence([draft, send]).add_edge(START, "draft").compile()
    return [message.text for message in (await run(task, graph))["messages"]]


def test_a_parked_task_repeats_nothing_and_leaves_its_state(muster):
    effects, worker = [], Worker()

    @worker.task("mail")
    async def handler(task):
        if task.text == "two" or task.attempt > 1:
            return await mail(task, effects)
        for action, fields in json.loads(FIXTURE.read_text()):
            await task._attempt.send(action, **fields)
        task._attempt.end(is_lost=True)

    muster.serve(worker)
    first = muster.run("mail", "one", conversation="c", answers=[True])
    assert (first.text, first.result, effects) == ("Draft. Sent.", ["one", "Draft. ", "Sent."], ["send"])
    second = muster.run("mail", "two", conversation="c", answers=[False])
    assert (second.text, second.result) == ("Draft. ", [*first.result, "two", "Draft. "])


def record():
    from muster_agents._worker.consumer import Consumer

    sent, send, worker = [], Consumer.send, Worker()

    async def recording(self, action, payload):
        await send(self, action, payload)
        # The release has the whole checkpoint again.
        left_out = ("task_id", "attempt", "checkpoint" if action != "release" else "")
        sent.append([action, {name: it for name, it in payload.items() if name not in left_out}])
        if action == "release":
            FIXTURE.write_text(json.dumps(sent) + "\n")
            worker.stop()

    @worker.task("mail")
    async def handler(task):
        return await mail(task, [])

    Consumer.send = recording
    print(Client().submit("mail", "one", conversation="c").id, file=sys.stderr)
    worker.run()


if __name__ == "__main__":
    record()
