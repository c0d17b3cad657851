"""The official client of the realtime channels, used as its documentation says: a worker that answers, and is found again after its
connection was cut. Prints a JSON line for each thing that happens."""

import asyncio
import json
import sys

from metered_realtime import SignallingClient
from metered_realtime.events import Connected, Direct, Disconnected, Message, Presence
from metered_realtime.options import SubscribeOptions

url, token = sys.argv[1:3]


def say(event: str, **more: object) -> None:
    print(json.dumps({"event": event, **more}), flush=True)


async def main() -> None:
    async def provide() -> str:
        return token

    client = SignallingClient(url=url, token_provider=provide)
    client.on(Connected, lambda event: say("connected", peer=event.peer_id, again=event.is_reconnect))
    client.on(Disconnected, lambda event: say("disconnected", code=event.code, again=event.will_reconnect))
    client.on(
        Presence,
        lambda event: say(
            "presence", joined=sorted(peer.peer_id for peer in event.joined), left=[peer.peer_id for peer in event.left]
        ),
    )
    done = asyncio.Event()

    async def answer(event: Direct) -> None:
        await client.send(event.sender_peer_id, {"answer": event.data})

    async def hear(event: Message) -> None:
        say("message", sender=event.sender_peer_id, data=event.data, metadata=event.sender_metadata)
        if event.data == "end":
            done.set()

    client.on(Direct, answer)
    client.on(Message, hear)
    await client.connect()
    await client.subscribe("jobs/é", SubscribeOptions(include_sender_metadata=True))
    # Written as \u00e9 throughout, which takes three times the bytes.
    await client.publish("jobs/é", "é" * 32_767)
    say("ready")
    await done.wait()
    await client.close()
    say("closed")


asyncio.run(main())
