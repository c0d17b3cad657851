"""Runs an agent natively, on Muster, and there with a crash, and compares what the model and the tools have seen."""

import asyncio
import json
import os
import re
import sqlite3
import uuid
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field, replace
from decimal import Decimal

import httpx2
import openai
from scripted_model import BASE_URL, Request, respond

from muster_agents import TaskFailed, Worker

IS_FULL_SIZE = bool(os.environ.get("TEST_FULL_SIZE"))
# Whether a response is streamed does not change what the model is asked.
OF_TRANSPORT = ("stream", "stream_options")


@dataclass
class Pattern:
    name: str
    # From a `Request` to a `Reply`.
    script: Callable
    # async (world) -> a function that is awaited with each turn's message, and gives its result.
    natively: Callable
    # async (world, task) -> the turn's result.
    on_muster: Callable
    # Texts, or messages with parts.
    turns: tuple = ("one", "two", "three")
    # Below full size, the run with a crash has only so many of them.
    crashed_turns: int = 2
    # From a question's prompt to its answer.
    answer: Callable = lambda prompt: True
    # How many requests and effects one crash may repeat: those of the operations that are under way at once.
    repeats_max: int = 1
    # Whether requests or effects happen at once, and so have no order.
    is_parallel: bool = False
    # Is given the undisturbed run on Muster, to assert that the pattern has done what it is about.
    check: Callable = lambda world: None


@dataclass
class World:
    """One run of a pattern's turns."""

    pattern: Pattern
    # Requests and effects, in their order.
    events: list = field(default_factory=list)
    # For each turn its result, or `{"failed": the error's type}`.
    results: list = field(default_factory=list)
    # For each turn that has completed on Muster, the kit's `Outcome`.
    outcomes: list = field(default_factory=list)
    # What there was at each turn's end: natively the number of events, on Muster those of outcomes and commits.
    counts: list = field(default_factory=list)

    def __post_init__(self):
        self.http = httpx2.AsyncClient(transport=httpx2.MockTransport(self.serve), trust_env=False)
        self.client = openai.AsyncOpenAI(
            base_url=BASE_URL, api_key="none", max_retries=0, http_client=self.http
        )

    def serve(self, request):
        body = json.loads(request.content)
        self.note_request(body)
        return respond(body, self.pattern.script(Request(body)))

    def note_request(self, body):
        self.events.append(
            ("request", comparable({name: body[name] for name in body if name not in OF_TRANSPORT}))
        )

    def effect(self, *what):
        """For a tool to call."""
        self.events.append(("effect", comparable(what)))

    @property
    def requests(self):
        return [json.loads(what) for kind, what in self.events if kind == "request"]

    @property
    def effects(self):
        return [json.loads(what) for kind, what in self.events if kind == "effect"]


def comparable(value):
    """As JSON in which the model's ids are numbered as they appear."""
    numbers = {}
    text = json.dumps(value, sort_keys=True, default=repr)
    return re.sub(r"scripted\d{7}", lambda found: f"id{numbers.setdefault(found[0], len(numbers))}", text)


async def run_natively(world):
    turn = await world.pattern.natively(world)
    for message in world.pattern.turns:
        try:
            world.results.append(json.loads(comparable(await turn(message))))
        except Exception as error:
            world.results.append({"failed": type(error).__name__})
        world.counts.append({"events": len(world.events)})
    return world


class Comparison:
    """`world_type` may be a subclass that serves another API."""

    def __init__(self, server, world_type=World):
        self.server = server
        self.world_type = world_type
        self._worlds = {}
        worker = Worker()
        worker.task("agent")(self._handle)
        server.serve(worker)

    async def _handle(self, task):
        world = self._worlds[task.conversation]
        return await world.pattern.on_muster(world, task)

    def respondents(self, script, handler):
        """Runs a turn and approves everything. Returns to whom each question was addressed."""
        name, asked = uuid.uuid4().hex, []
        self._worlds[name] = self.world_type(Pattern("respondents", script, None, handler))
        self.server.run("agent", "one", conversation=name, answers=lambda it: asked.append(it["to"]) or True)
        return asked

    def on_muster(self, pattern, crash_at=0):
        """`crash_at` counts the commits of all turns, from 1."""
        name = uuid.uuid4().hex
        world = self._worlds[name] = self.world_type(pattern)
        controls = self.server._controls
        # A number that is never reached counts the commits.
        controls.crash_at(crash_at or 10**9)
        for message in pattern.turns:
            try:
                outcome = self.server.run(
                    "agent",
                    message,
                    conversation=name,
                    tries_max=1,
                    answers=lambda it: pattern.answer(it.get("prompt")),
                )
                world.outcomes.append(outcome)
                world.results.append(json.loads(comparable(outcome.result)))
            except TaskFailed as error:
                # A task that has used its only try has the handler's error inside its own.
                world.results.append({"failed": error.details.get("last_error", {}).get("type", error.code)})
            world.counts.append({"outcomes": len(world.outcomes), "commits": 10**9 - controls.countdown})
        world.crashed_at = controls.crashed_at
        controls.crash_at(0)
        return self._worlds.pop(name)

    def with_budget(self, pattern, if_spent="ask", **budget):
        """Runs one turn, and says yes to all. `asked` has the number of events before each question."""
        name = uuid.uuid4().hex
        world = self._worlds[name] = self.world_type(pattern)
        asked = []

        def answer(question):
            asked.append(("budget" if "budget" in question["prompt"] else "approval", len(world.events)))
            return True

        options = {"budget": budget, "if_spent": if_spent, "tries_max": 1}
        try:
            world.outcomes.append(
                self.server.run("agent", "one", conversation=name, answers=answer, **options)
            )
            world.usage, world.asked = world.outcomes[0].task.usage()["own"], asked
        except TaskFailed as error:
            world.results.append({"failed": error.code})
        return self._worlds.pop(name)

    def compare(self, pattern):
        native = asyncio.run(run_natively(self.world_type(pattern)))
        plain = self.on_muster(pattern)
        assert native.events, "the pattern has done nothing"
        assert plain.results == native.results
        order = sorted if pattern.is_parallel else list
        assert order(plain.events) == order(native.events)
        pattern.check(plain)

        turns = pattern.turns if IS_FULL_SIZE else pattern.turns[: pattern.crashed_turns]
        counts = native.counts[len(turns) - 1] | plain.counts[len(turns) - 1]
        events, outcomes = native.events[: counts["events"]], plain.outcomes[: counts["outcomes"]]
        for number in crash_points(pattern.name, counts["commits"]):
            crashed = self.on_muster(replace(pattern, turns=turns), number)
            place = f"after a crash at commit {number}, {crashed.crashed_at}"
            assert crashed.results == native.results[: len(turns)], place
            # Parallel agents write in the order in which their requests end.
            assert [order(it.text) for it in crashed.outcomes] == [order(it.text) for it in outcomes], place
            assert set(crashed.events) == set(events), place
            assert not Counter(events) - Counter(crashed.events), place
            assert len(crashed.events) - len(events) <= pattern.repeats_max, place

    def stored_bytes(self, pattern):
        """What the pattern's turns add to the store, as step records and as states."""
        before = self._stored_bytes()
        world = self.on_muster(pattern)
        assert len(world.outcomes) == len(pattern.turns), world.results[-3:]
        return self._stored_bytes() - before

    def _stored_bytes(self):
        path = self.server._folder / ".muster/muster.db"
        sums = ["SELECT sum(bytes) FROM steps", "SELECT sum(length(delta)) FROM turn_states"]
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as store:
            return sum(store.execute(query).fetchone()[0] or 0 for query in sums)


def cost(model, usage):
    """A cent for each request to a scripted model, and two if its name is unknown."""
    return Decimal(usage.input_tokens + usage.output_tokens) / (1500 if model else 750)


def usage_of(requests, cost):
    tokens = {"input_tokens": 10 * requests, "output_tokens": 5 * requests, "tokens": 15 * requests}
    return {name: str(amount) for name, amount in {"requests": requests, "cost": cost, **tokens}.items()}


def crash_points(name, commits):
    """All of them at full size. Otherwise one, which the pattern's name chooses."""
    if IS_FULL_SIZE:
        return range(1, commits + 1)
    return [zlib.crc32(name.encode()) % commits + 1]
