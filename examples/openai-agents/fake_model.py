"""Stands in for a model: it calls each tool in turn, and then repeats what they said."""

import itertools
import uuid

from agents.items import TResponseOutputItem
from agents.testing import ModelCall, ModelStep, ScriptedModel, assistant_message, function_call


def respond(call: ModelCall) -> list[TResponseOutputItem]:
    this_turn = itertools.takewhile(lambda item: item.get("role") != "user", reversed(call.input))
    results = [item["output"] for item in this_turn if "output" in item]
    if len(results) < len(call.tools):
        return [function_call(call.tools[len(results)].name, {"city": "Lisbon"}, call_id=uuid.uuid4().hex)]
    return [assistant_message(" ".join(reversed(results)))]


def fake_model() -> ScriptedModel:
    return ScriptedModel([ModelStep.respond(respond)] * 3)
