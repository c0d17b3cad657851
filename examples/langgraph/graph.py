"""Drafts a reply, and sends it once a person has agreed."""

import itertools

from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from muster_agents import Task, Worker
from muster_agents.langgraph import run

# Put your own chat model here.
model = GenericFakeChatModel(messages=itertools.repeat("Dear customer, your parcel is on its way."))


async def draft(state: MessagesState) -> MessagesState:
    return {"messages": [await model.ainvoke(state["messages"])]}


def send(state: MessagesState) -> MessagesState:
    address = interrupt("To which address?")
    is_approved = interrupt({"approve": f"Send this to {address}?"})
    return {"messages": [AIMessage(f"\nSent to {address}." if is_approved else "\nNot sent.")]}


graph = StateGraph(MessagesState).add_sequence([draft, send]).add_edge(START, "draft").compile()
worker = Worker()


@worker.task("mail")
async def mail(task: Task) -> None:
    await run(task, graph)


if __name__ == "__main__":
    worker.run()
