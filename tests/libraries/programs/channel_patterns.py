"""The two sides of ../channel-patterns.test.mjs, which describes them. They use both Python clients."""

import asyncio
import json
import os
import sys

from muster_agents import AsyncClient, Client

SUBTASKS = "runs/1/subtasks"
INBOX = "users/ada/inbox"


def wait_for_peer(subscription, is_wanted):
    for event in subscription:
        if event["type"] == "joined" and is_wanted(event["peer"]):
            return event["peer"]["id"]


def wait_for_reply(subscription, peer, request_id):
    for event in subscription:
        if event["type"] == "direct" and event["sender"] == peer and event["data"]["to"] == request_id:
            return event["data"]


def can_search(peer):
    return "search" in peer["metadata"].get("capabilities", ())


def plan():
    with Client() as client:
        with client.subscribe(SUBTASKS, presence=True, direct=True) as subtasks:
            researcher = wait_for_peer(subtasks, can_search)
            client.publish(SUBTASKS, {"id": "s1", "topic": "tides"})
            finding = wait_for_reply(subtasks, researcher, "s1")["finding"]

        with client.subscribe(INBOX, presence=True, direct=True) as inbox:
            user = wait_for_peer(inbox, lambda _: True)
            for word in finding.split():
                client.publish(INBOX, word)
            for stage in ("start", "chunk", "end"):
                client.send_to_peer(user, {"tool": stage})

            client.send_to_peer(user, {"id": "q1", "question": "Publish?"})
            decision = wait_for_reply(inbox, user, "q1")["decision"]
    return {"finding": finding, "decision": decision}


async def research():
    async with AsyncClient() as client, await client.subscribe(SUBTASKS) as subtasks:
        subtask = await subtasks.receive()
        finding = f"about {subtask['data']['topic']}"
        await client.send_to_peer(subtask["sender"], {"to": subtask["data"]["id"], "finding": finding})


async def watch_inbox():
    seen = {"progress": [], "tool": []}
    client = AsyncClient(key=os.environ["USER_KEY"])
    async with client, await client.subscribe(INBOX, direct=True) as inbox:
        async for event in inbox:
            data = event["data"]
            if event["type"] == "message":
                seen["progress"].append(data)
            elif "tool" in data:
                seen["tool"].append(data["tool"])
            else:
                await client.send_to_peer(event["sender"], {"to": data["id"], "decision": "approve"})
                return seen


async def respond():
    _, seen = await asyncio.gather(research(), watch_inbox())
    return seen


print(json.dumps(plan() if sys.argv[1] == "plan" else asyncio.run(respond())))
