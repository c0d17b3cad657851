"""An agent with PyPI's `mcp`, as whose client the node is restarted: it says a line after each step, and waits for one.

Its arguments are the address of the endpoint and the agent's key. It takes both major versions of the package.
"""

import asyncio
import sys

from mcp import ClientSession

URL, HEADERS = sys.argv[1], {"x-api-key": sys.argv[2]}


def pause(said: str) -> None:
    print(said, flush=True)
    sys.stdin.readline()


async def tasks(client) -> str:
    return (await client.call_tool("list_my_tasks", {})).content[0].text


async def with_session() -> None:
    """The first major version keeps the id of its session, and sends it whatever comes."""
    from mcp.client.streamable_http import streamablehttp_client

    async with streamablehttp_client(URL, headers=HEADERS) as (read, write, _):
        async with ClientSession(read, write) as session:
            await session.initialize()
            pause(await tasks(session))
            try:
                await tasks(session)
                print("the old session lives", flush=True)
            except Exception as error:  # Whatever kind it is: it says that the session is gone.
                print(f"lost: {error}", flush=True)
            await session.initialize()
            print(await tasks(session), flush=True)


async def without_session() -> None:
    """The second one sends requests that stand alone."""
    import httpx2
    from mcp.client import Client
    from mcp.client.streamable_http import streamable_http_client

    async with httpx2.AsyncClient(headers=HEADERS) as http:
        async with Client(streamable_http_client(URL, http_client=http)) as client:
            pause(await tasks(client))
            print(client.protocol_version, flush=True)
            print(await tasks(client), flush=True)


try:
    from mcp.client import Client as _Client  # noqa: F401

    asyncio.run(without_session())
except ImportError:
    asyncio.run(with_session())
