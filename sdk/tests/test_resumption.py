"""A subscription resumes, and reports gaps, as the cases of resumption.json say."""

import json
import unittest
from pathlib import Path

from muster_agents._client.resumption import Resumption, SubscribeOptions

CASES = json.loads((Path(__file__).parent / "resumption.json").read_text())


def summary(event):
    detail = event.get("seq") or event.get("reason") or event.get("peer", {}).get("id")
    return f"{event['type']} {detail}" if detail else event["type"]


class Resuming(unittest.TestCase):
    def test_a_subscription_resumes_as_in_the_other_libraries(self):
        for name, case in CASES.items():
            with self.subTest(name):
                resumption = Resumption(SubscribeOptions(case.get("channel", "news"), **case["options"]))
                for connection in case["connections"]:
                    events = resumption.apply({"type": "welcome", "peerId": "me"})
                    subscribe = resumption.subscribe_frame()
                    start = {
                        field: subscribe[field] for field in subscribe.keys() & {"since", "last", "group"}
                    }
                    self.assertEqual(start, connection["start"])

                    for frame in connection["frames"]:
                        events += resumption.apply(frame)
                    self.assertEqual([summary(event) for event in events], connection["events"])
