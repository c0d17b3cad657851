"""Stand-ins for a language model and an image model, so that the example needs no key."""

import asyncio
from collections.abc import AsyncIterator
from html import escape


async def model(topic: str) -> AsyncIterator[str]:
    article = (
        f"Few think about {topic}, yet whoever watches for a week will find patterns worth writing down."
    )
    for word in article.split():
        await asyncio.sleep(0.08)
        yield f"{word} "


async def render(subject: str) -> str:
    await asyncio.sleep(0.3)
    return f'<svg xmlns="http://www.w3.org/2000/svg"><text y="20">{escape(subject)}</text></svg>'
