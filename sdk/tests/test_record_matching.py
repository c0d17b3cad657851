"""Steps with the same name are matched to their records by their arguments."""

import itertools
import json
import unittest
from pathlib import Path
from random import Random

from server import Server, begin, complete, operation_of

from muster_agents._replay.digests import digest_of_arguments
from muster_agents._replay.scope import Operation, Wait
from muster_agents._shared.errors import ReplayDiverged


def mail(argument):
    return operation_of("step:mail", digest_of_arguments((argument,), {}))


def attempt(server, args, has_fixed_start=True, unfinished=()):
    """Begins a step for each argument. New ones return theirs. Returns what the others had recorded."""
    replay = server.claim()
    scopes = [replay.enter(replay.root, mail(argument), has_fixed_start) for argument in args]
    # As in the library, an ambiguous step waits until the others with its name have begun.
    for has_waited, scope in itertools.product([False, True], scopes):
        replay.assign_key(scope, has_waited)
    assert len({scope.key for scope in scopes}) == len(args)
    recorded = [replay.records.get(scope.key).get("result") for scope in scopes]
    for scope, argument, result in zip(scopes, args, recorded, strict=True):
        if result is None and argument not in unfinished:
            complete(replay, scope, argument)
    server.drain(replay.outbox)
    return recorded


def charge_each(server, amounts, how, parks):
    """Returns the numbers in the charges' keys."""
    replay = server.claim()
    numbers = ""
    for amount in amounts:
        operation = Operation("charge", "step", "charge", amount, "step", is_effect=True)
        scope = begin(replay, replay.root, operation, how == "sequential")
        numbers += scope.key[-1]
        complete(replay, scope, None)
        if how != "overlapping":
            replay.leave(scope)
    server.drain(replay.outbox)
    if parks:
        replay.set_wait(begin(replay, replay.root, operation_of("sleep")), Wait(until=1, is_backoff=True))
        replay.check_waits()
    else:
        replay.root.check_effects()
    return numbers


class RecordMatching(unittest.TestCase):
    def test_an_effect_is_never_repeated_silently(self):
        cases = json.loads(Path(__file__).with_name("effects.json").read_text())
        for (how, recorded, replayed, expected), parks in itertools.product(cases, [False, True]):
            with self.subTest(how, recorded=recorded, replayed=replayed, parks=parks):
                charge_each(server := Server(), recorded, how, parks)
                if expected.isdecimal():
                    self.assertEqual(charge_each(server, replayed, how, parks), expected)
                else:
                    self.assertRaisesRegex(
                        ReplayDiverged, "repeat", charge_each, server, replayed, how, parks
                    )

    def test_steps_get_their_own_records_in_another_order(self):
        for has_fixed_start in (True, False):
            with self.subTest(has_fixed_start=has_fixed_start):
                server = Server()
                attempt(server, ["a", "b", "c"], has_fixed_start, unfinished=["b"])
                self.assertEqual(attempt(server, ["b", "c", "a"], has_fixed_start), [None, "c", "a"])
                self.assertEqual(attempt(server, ["c", "a", "b"], has_fixed_start), ["c", "a", "b"])

    def test_steps_with_distinct_arguments_never_get_anothers_record_in_any_order(self):
        for has_fixed_start, seed in itertools.product([True, False], range(100)):
            random = Random(seed)
            server = Server()
            args = [f"to {number}" for number in range(random.randint(2, 8))]
            for _ in range(4):
                random.shuffle(args)
                expected = [to if to in server.results() else None for to in args]
                unfinished = [to for to in args if random.randrange(3)]
                recorded = attempt(server, args, has_fixed_start, unfinished)
                self.assertEqual(recorded, expected, f"{seed=}, {has_fixed_start=}")

    def test_a_step_whose_argument_holds_the_time_keeps_its_number(self):
        server = Server()
        attempt(server, ["a at 10:00", "b at 10:00"])
        self.assertEqual(attempt(server, ["a at 10:05", "b at 10:05"]), ["a at 10:00", "b at 10:00"])

    def test_steps_with_equal_arguments_have_a_record_each(self):
        server = Server()
        attempt(server, ["a", "a"], has_fixed_start=False)
        self.assertEqual(attempt(server, ["a", "a", "a"], has_fixed_start=False), ["a", "a", None])

    def test_a_replay_stops_when_a_step_comes_whose_record_another_has_taken_by_its_number(self):
        server = Server()
        attempt(server, ["a"])
        replay = server.claim()
        replay.leave(begin(replay, replay.root, mail("b")))
        with self.assertRaises(ReplayDiverged):
            begin(replay, replay.root, mail("a"))
