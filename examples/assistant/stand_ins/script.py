"""What the scripted model answers. It looks for keywords in the last message."""

import json
import re
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

import prompts

Message = dict[str, Any]

HELP = """I am a scripted model, and know these requests: "Refund my teapot", "Buy a kettle", "Research green tea", \
"Remind me in 10 seconds to stretch" and "What did I say first?". You can also attach a text file."""
ASPECTS = ["history", "price", "taste", "trade", "future", "storage"]
PLACES = ["China", "Japan", "India", "Kenya", "Atlantis"]
# So that one sub-agent fails.
REFUSED = "price in Atlantis"
AFTER_TOOL = {
    "request_refund": "I have asked our staff, and will tell you what they decide.",
    "place_order": "We will ship your order when we receive your payment.",
    "start_research": "I have started the research. We can keep chatting while it runs.",
    "remind": "I will remind you.",
    "write_file": "I have counted its words for you.",
}


@dataclass
class Call:
    name: str
    arguments: dict[str, Any]


def text_of(message: Message) -> str:
    content = message.get("content") or ""
    return content if isinstance(content, str) else "\n".join(part.get("text", "") for part in content)


def answer(messages: list[Message]) -> str | Call | None:
    """None is a refusal."""
    system = "".join(text_of(message) for message in messages if message["role"] == "system")
    said = [text_of(message) for message in messages if message["role"] == "user"]
    first = said[0].removeprefix(prompts.SUMMARY)
    if prompts.PLANNER in system:
        questions = [f"What about its {aspect} in {place}?" for aspect in ASPECTS for place in PLACES]
        return Call("final_result", {"response": questions})
    if said[-1] == prompts.SUMMARISE:
        return first
    if prompts.WRITER in system:
        return None if REFUSED in said[-1] else "The sources agree that it depends on the harvest."
    if messages[-1]["role"] == "tool":
        tool = messages[-2]["tool_calls"][0]["function"]["name"]
        return AFTER_TOOL.get(tool) or _after_orders(said[-1], text_of(messages[-1]))
    if "say first" in said[-1]:
        return f"{'My summary says' if said[0] != first else 'You said'}: {first}"
    return _to_user(said[-1], system)


def _after_orders(said: str, result: str) -> str | Call:
    orders = json.loads(result)
    if said == prompts.DIGEST:
        return "Good morning! " + " ".join(f"Your {order['item']} is {order['state']}." for order in orders)
    mentioned = [order for order in orders if order["item"].lower() in said.lower()]
    shipped = [order["id"] for order in mentioned or orders if order["state"] == "shipped"]
    return Call("request_refund", {"order_id": shipped[0]}) if shipped else "There is nothing to refund."


def _to_user(said: str, system: str) -> str | Call:
    if said.startswith(prompts.TELL):
        return said.removeprefix(prompts.TELL).partition(" Add the main finding")[0]
    if "\n" in said:
        return Call("write_file", {"name": "count.txt", "content": f"{len(said.split())} words\n"})
    if said == prompts.DIGEST or "refund" in said.lower():
        return Call("list_orders", {})
    if found := re.search(r"(?:buy|order) (?:an? )?([^.!?]+)", said, re.IGNORECASE):
        return Call("place_order", {"item": found[1]})
    if found := re.search(r"research ([^.!?]+)", said, re.IGNORECASE):
        return Call("start_research", {"topic": found[1]})
    if found := re.search(r"remind me in (\d{1,4}) (second|minute|hour|day)s? (.+)", said, re.IGNORECASE):
        now = datetime.fromisoformat(re.findall(r"local time is (\S+),", system)[0])
        at = now + timedelta(**{f"{found[2].lower()}s": int(found[1])})
        return Call("remind", {"about": found[3], "at": at.isoformat()})
    return HELP
