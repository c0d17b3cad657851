"""The checkpointer by itself, without a node."""

import asyncio
import json

import pytest
from langchain_core.messages import HumanMessage
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.types import Send

from muster_agents.langgraph._saver import Saver

THREAD = {"configurable": {"thread_id": "own", "checkpoint_ns": ""}}


def test_it_passes_the_conformance_suite_of_langgraphs_makers():
    @checkpointer_test(name="muster")
    async def saver():
        yield Saver("own")

    report = asyncio.run(validate(saver))
    assert [failure for result in report.results.values() for failure in result.failures] == []
    assert report.passed_all_base()
    assert sum(result.tests_passed for result in report.results.values()) > 50


def words(number):
    return f"{number} " * 100


GROWING = {
    "messages in a Send": lambda n: [
        Send("tools", {"messages": [HumanMessage(words(it), id=str(it)) for it in range(n)]})
    ],
    "a dict of files": lambda n: {it: words(it) for it in range(n)},
    "a text": lambda n: "".join(map(words, range(n))),
    "bytes": lambda n: "".join(map(words, range(n))).encode(),
    "numbers": lambda n: [it / 7 for it in range(n * 30)],
}


@pytest.mark.parametrize("shape", GROWING)
def test_a_growing_value_costs_what_is_added_and_is_read_by_another_saver(shape):
    writer, reader, sizes = Saver("own"), Saver("own"), []
    for length in range(10, 101, 10):
        reference = writer.values.store(GROWING[shape](length))
        pieces = json.dumps(writer.pieces.take_added())
        reader.load({"pieces": json.loads(pieces)})
        sizes.append(len(pieces))
        assert reader.values.read(reference) == GROWING[shape](length)
    assert sizes[-1] < 2.5 * sizes[1]


def test_the_latest_checkpoint_is_the_last_one_whatever_the_workers_clocks_say():
    saver = Saver("own")
    for id in ("2", "1"):
        saver.put(THREAD, {**empty_checkpoint(), "id": id}, {}, {})
    assert saver.get(THREAD)["id"] == "1"
