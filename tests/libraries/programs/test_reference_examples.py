"""Runs the examples from the library's docstrings, as the generated reference prints them."""

import re
from pathlib import Path
from queue import Queue
from textwrap import dedent

from muster_agents import Worker


def test_the_examples_produce_the_expected_results(muster):
    page = (Path(__file__).parents[3] / "docs/reference/python.md").read_text()
    examples = [dedent(code) for code in re.findall(r"```python\n(.*?)```", page, re.DOTALL)]
    worker, seller, printed = Worker(), Worker(), Queue()
    names = {"worker": worker, "client": muster.client, "print": lambda *words: printed.put(" ".join(words))}

    exec("\n".join(code for code in examples if "@worker." in code), names)
    seller.task("write", price="2", floor="2")(lambda task: "A draft.")
    writer = muster.agent("writer")
    muster.fund("10")
    muster.serve(worker)
    muster.serve(seller, agent=writer)
    exec("\n".join(code for code in examples if "@worker." not in code), names)
    assert [printed.get_nowait() for _ in range(3)] == [
        "HELLO",
        "user good morning",
        "assistant GOOD MORNING",
    ]

    assert re.fullmatch(r"Created ticket [\da-f]{32}", muster.run("ticket").result)
    assert muster.run("refund", answers=[True]).result == "Approved"
    assert muster.run("greet", answers=["Ada"]).result == "Hello, Ada!"
    assert muster.run("headline", "news").result == "# NEWS"
    assert muster.run("shout-all", "a b").result == {"a": "A", "b": "B"}
    assert muster.run("find-writers").result == ["writer"]
    assert muster.run("hire-writer", "a poem").result == "A draft."
    assert muster.run("count-words", "a b", up_to="1").result == 2
    assert (muster.balance(writer), muster.balance()) == ("2", "8.1")
    muster.run("book", answers=[True])
    assert printed.get(timeout=30) == "Releasing 12A after the task completed"
    muster.run("thank", {"agent_id": muster.worker_id})
    assert printed.get(timeout=30) == "Received: Thank you!"
    assert muster.run("remind", "renew").result == "Reminder: renew"
