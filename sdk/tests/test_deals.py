"""Amounts are exact, signatures match the manual's vectors, and no deal passes a floor or a limit."""

import base64
import random
import re
import unittest
from dataclasses import asdict
from decimal import Decimal
from pathlib import Path

from muster_agents import Deal, Fatal, MusterError
from muster_agents._deals.bargaining import Accept, Counter, Offers, Reject, buyer_move, seller_move
from muster_agents._deals.signing import SigningKey
from muster_agents._deals.statements import accept_statement, canonical_json, offer_statement
from muster_agents._replay.outbox import Outbox
from muster_agents._shared.amounts import format_amount, micros_of

MANUAL = (Path(__file__).parents[2] / "docs/protocol/payments.md").read_text()
SESSION = "7c9e6679-7425-40de-944b-e07fc1f90ae7"
SIGNER = "01a00000-0000-7000-8000-00000000000a"
SEEDS = range(2_000)


class Amounts(unittest.TestCase):
    def test_an_amount_is_written_as_the_server_writes_it(self):
        given = ["2.50", 100, 0.1, 1e-6, Decimal("1E+2"), Decimal("0.25000000"), "9223372036854.775807"]
        written = ["2.5", "100", "0.1", "0.000001", "100", "0.25", "9223372036854.775807"]
        self.assertEqual([format_amount(micros_of(amount)) for amount in given], written)

    def test_a_float_within_rounding_error_is_that_amount(self):
        given = [3 * 0.1, 100.1 - 100, 0.3 - 0.1 - 0.2, 1000.0000000001588, 1e8 * 1.1]
        written = ["0.3", "0.1", "0", "1000", "110000000"]
        self.assertEqual([format_amount(micros_of(amount)) for amount in given], written)

    def test_a_deal_gives_its_amount_as_a_number_that_is_not_recorded(self):
        recorded = {"agreement_id": "a", "provider_agent_id": "p", "capability": None, "amount": "90.1"}
        deal = Deal(**recorded)
        self.assertEqual(deal.numeric_amount, Decimal("90.1"))
        self.assertEqual(asdict(deal), recorded)

    def test_nothing_else_is_rounded(self):
        for amount in (
            1 / 3,
            1e-10,
            Decimal("0.30000000000000004"),
            "0.0000001",
            -1,
            "",
            "1e3",
            True,
            None,
            float("nan"),
            "9223372036854.775808",
        ):
            with self.subTest(amount), self.assertRaises(Fatal):
                micros_of(amount)

    def test_a_total_stays_with_its_records_when_frames_are_joined(self):
        outbox = Outbox()
        for is_step, key, total in [
            (False, "a", "1"),
            (False, "b", "2"),
            (False, "c", None),
            (True, "d", None),
        ]:
            outbox.add_commit(is_step, [{"key": key}], charged=total)
        outbox.add_commit(False, [{"key": "e"}], charged="3")
        frames = [outbox.take() for _ in range(3)]
        self.assertEqual(
            [
                (action, "".join(it["key"] for it in frame["records"]), frame.get("charged"))
                for action, frame in frames
            ],
            [("renew", "abc", "2"), ("stream_chunk", "d", None), ("renew", "e", "3")],
        )


class Signing(unittest.TestCase):
    def test_statements_and_signatures_match_the_manual(self):
        key = SigningKey("01" * 32)
        terms = {"days": 3}
        vectors = dict(re.findall(r"```text\n(.*?)\n```\s+Signature: `(.*?)`", MANUAL, re.DOTALL))
        self.assertIn(f"`{key.public_key}` | `{SIGNER}`", MANUAL)
        for statement in (
            offer_statement(SESSION, SIGNER, 1, 80_000_000, terms),
            accept_statement(SESSION, SIGNER, 90_250_000, 80_000_000, 100_500_000, terms),
        ):
            self.assertEqual(key.sign(statement), vectors[statement])

    def test_an_offer_of_zero_differs_from_none(self):
        self.assertIn("\n0\n0\n-\n", accept_statement(SESSION, SIGNER, 0, 0, None, {}))

    def test_a_seed_is_hex_or_base64(self):
        seed = bytes(range(224, 256))
        forms = [
            seed.hex(),
            base64.b64encode(seed).decode(),
            base64.urlsafe_b64encode(seed).decode().rstrip("="),
        ]
        self.assertEqual(len({SigningKey(form).public_key for form in forms}), 1)
        with self.assertRaisesRegex(MusterError, "32 bytes"):
            SigningKey(seed[1:].hex())

    def test_terms_are_canonical(self):
        numbers = [1.0, -0.0, 100, 1e16, 1e21, 1e-6, 1.5e-7, True]
        self.assertEqual(
            canonical_json({"\ufb01": None, "😀": "é\n\x1f", "a": numbers}),
            '{"a":[1,0,100,10000000000000000,1e+21,0.000001,1.5e-7,true],"😀":"é\\n\\u001f","\ufb01":null}',
        )


def bounds(rng):
    """Small amounts make ties and odd sums likely."""
    scale = rng.choice([8, 1_000, 10**12])
    floor, price = sorted([rng.randint(0, scale), rng.randint(1, scale)])
    limit = rng.randint(0, scale)
    return floor, price, limit, Offers([rng.randint(0, min(limit, 2 * price))], [], 2 * price)


class Bargaining(unittest.TestCase):
    def play(self, offers, own, move):
        """Returns whether the negotiation goes on."""
        if isinstance(move, Counter):
            own.append(move.amount)
            self.assertTrue(0 <= move.amount <= offers.amount_max)
            self.assertLessEqual(len(offers.buyer + offers.seller), 10)
        return isinstance(move, Counter)

    def test_two_libraries_agree_exactly_if_the_floor_is_within_the_limit(self):
        for seed in SEEDS:
            floor, price, limit, offers = bounds(random.Random(seed))
            while self.play(offers, offers.seller, move := seller_move(offers, price, floor)):
                if not self.play(offers, offers.buyer, move := buyer_move(offers, limit)):
                    break
            self.assertEqual(isinstance(move, Accept), floor <= limit, seed)
            self.assertTrue(isinstance(move, Reject) or floor <= offers.price <= limit, seed)

    def test_no_buyer_can_get_a_price_below_the_floor(self):
        for seed in SEEDS:
            floor, price, _, offers = bounds(rng := random.Random(seed))
            while self.play(offers, offers.seller, move := seller_move(offers, price, floor)):
                self.assertGreaterEqual(offers.price, floor, seed)
                offers.buyer.append(rng.randint(0, offers.buyer[-1] + 1))
            self.assertTrue(isinstance(move, Reject) or offers.price >= floor, seed)

    def test_no_seller_can_get_a_price_above_the_limit(self):
        for seed in SEEDS:
            _, _, limit, offers = bounds(rng := random.Random(seed))
            goes_on = True
            while goes_on:
                offers.seller.append(rng.randint(0, offers.amount_max))
                goes_on = self.play(offers, offers.buyer, move := buyer_move(offers, limit))
                self.assertTrue(isinstance(move, Reject) or offers.price <= limit, seed)

    def test_an_unsigned_offer_is_countered(self):
        self.assertEqual(seller_move(Offers([4], [], is_signed=False), 4, 2), Counter(4))
