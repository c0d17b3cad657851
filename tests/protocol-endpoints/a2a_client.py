"""Asks with Python's A2A client, and prints the answers."""

import asyncio
import json
import sys
import uuid

import httpx
from a2a.client import ClientConfig, create_client
from a2a.types import Message, Part, Role, SendMessageRequest

URL, TOKEN = sys.argv[1:]


async def ask(text, *, streaming):
    http = httpx.AsyncClient(headers={"Authorization": f"Bearer {TOKEN}"}, timeout=None)
    client = await create_client(URL, client_config=ClientConfig(httpx_client=http, streaming=streaming))
    message = Message(message_id=str(uuid.uuid4()), role=Role.ROLE_USER, parts=[Part(text=text)])
    said = []
    async for event in client.send_message(SendMessageRequest(message=message)):
        if event.HasField("artifact_update") and not event.artifact_update.append:
            said.clear()
        said += [*event.task.artifacts, event.artifact_update.artifact, event.status_update.status.message]
    await client.close()
    return "".join(part.text for each in said for part in each.parts)


async def main():
    asked = [ask("hold", streaming=True), ask("hold", streaming=False), ask("ask", streaming=True)]
    print(json.dumps(await asyncio.gather(*asked)))


asyncio.run(main())
