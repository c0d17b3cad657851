"""Makes up handlers, cuts their attempts at random points, and replays them until they end."""

import itertools
import unittest
from random import Random
from typing import NamedTuple

from server import Server, begin, complete, operation_of

from muster_agents._replay.records import is_finished

SEEDS = 50
CUTS_MAX = 8
TURNS_MAX = 100_000
ENDED = object()


class Step(NamedTuple):
    name: str
    result: int
    body: list


def make_body(random, numbers, depth=0):
    """Its items are texts, and lists of steps that begin together. No two texts or results are alike."""

    def make_step():
        return Step(random.choice(["step:a", "step:b"]), next(numbers), make_body(random, numbers, depth + 1))

    def make_item():
        if depth == 3 or random.randrange(2):
            return f"[{next(numbers)}]"
        return [make_step() for _ in range(random.randint(1, 3))]

    return [make_item() for _ in range(random.randrange(4) + (2 if depth == 0 else 0))]


class Attempt:
    """Each `yield` is a point at which another branch may go on, or the attempt may be cut."""

    def __init__(self, server, random, is_interleaved):
        self.server = server
        self.replay = server.claim()
        self.random = random
        self.is_interleaved = is_interleaved

    def run(self, body, may_be_cut):
        """Returns whether the handler has ended."""
        handler = self.run_body(self.replay.root, body)
        for _ in range(TURNS_MAX):
            if may_be_cut and self.random.random() < 1 / 40:
                return False
            if self.random.random() < 1 / 2:
                self.server.receive(self.replay.outbox)
            elif next(handler, ENDED) is ENDED:
                self.server.drain(self.replay.outbox)
                return True
        raise AssertionError("the handler is stuck")

    def run_body(self, scope, body):
        replay = self.replay
        for item in body:
            yield
            if isinstance(item, str):
                replay.write(scope, {"type": "text", "text": item})
                replay.written.note_write(scope, {"type": "text", "text": item})
                continue
            branches = [self.run_step(begin(replay, scope, operation_of(step.name)), step) for step in item]
            while branches:
                yield
                branch = self.random.choice(branches) if self.is_interleaved else branches[-1]
                if next(branch, ENDED) is ENDED:
                    branches.remove(branch)
        replay.written.settle_mark(scope)
        assert not replay.written.is_outdated
        assert not replay.skipped_records(scope)

    def run_step(self, scope, step):
        replay = self.replay
        if is_finished(record := replay.records.get(scope.key)):
            assert record["result"] == step.result, f"{scope.key} has another's result"
            assert not replay.restore_output(scope, record), f"the stream lacks the output of {scope.key}"
        else:
            assert step.result not in self.server.results(), f"{scope.key} runs twice"
            yield from self.run_body(scope, step.body)
            yield
            while not replay.may_commit(scope):
                yield
            number = complete(replay, scope, step.result)
            while replay.outbox.stored_commits < number:
                yield
        while not replay.may_leave(scope):
            yield
        replay.leave(scope)


def final_text(body, random, cuts, is_interleaved):
    server = Server()
    while not Attempt(server, random, is_interleaved).run(body, may_be_cut=cuts > 0):
        cuts -= 1
    return server.text


class PropertiesTest(unittest.TestCase):
    def test_a_handler_that_is_cut_anywhere_writes_the_same_text_and_repeats_no_stored_step(self):
        for seed in range(SEEDS):
            with self.subTest(seed=seed):
                random = Random(seed)
                body = make_body(random, itertools.count(1))
                undisturbed = final_text(body, random, 0, is_interleaved=False)
                self.check_order(undisturbed, body)
                self.assertEqual(final_text(body, random, CUTS_MAX, is_interleaved=False), undisturbed)
                # Parallel steps that take turns may end in any order.
                interleaved = final_text(body, random, CUTS_MAX, is_interleaved=True)
                self.check_order(interleaved, body)
                self.assertEqual(len(interleaved), len(undisturbed))

    def check_order(self, text, body, start=0):
        """Checks that the text has the body's writes in their order from `start` on, and returns where they end."""
        for item in body:
            if isinstance(item, str):
                self.assertIn(item, text[start:])
                start = text.index(item, start) + len(item)
            else:
                start = max(self.check_order(text, step.body, start) for step in item)
        return start
