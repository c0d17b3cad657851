"""What a step changes in a run's context, a replay changes in the same way."""

import copy
from dataclasses import dataclass, field

import pytest
from pydantic import BaseModel

from muster_agents.openai_agents._context_changes import Snapshot, apply


class Order(BaseModel):
    lines: list[str] = []
    status: str = "new"


@dataclass(frozen=True)
class Shop:
    orders: list = field(default_factory=lambda: [Order(), Order(lines=["tea"])])
    stock: dict = field(default_factory=lambda: {"tea": 2, 7: {"cups": 1}})
    seen: set = field(default_factory=set)


def replay(changes, context):
    for change in copy.deepcopy(changes):
        apply(context, change)
    return context


@pytest.mark.parametrize(
    "change",
    [
        lambda shop: shop.orders.append(Order()),
        lambda shop: shop.orders.pop(0),
        lambda shop: shop.orders.clear(),
        lambda shop: shop.orders[1].lines.insert(0, "jam"),
        lambda shop: setattr(shop.orders[0], "status", "paid"),
        lambda shop: shop.stock.pop("tea"),
        lambda shop: shop.stock[7].update(cups=0, pots=None),
        lambda shop: shop.seen.add("tea"),
    ],
)
def test_a_replay_makes_the_same_change_even_if_two_steps_have_recorded_it(change):
    shop = Shop()
    before = Snapshot(shop)
    change(shop)
    changes = list(before.changes())
    assert replay(changes, Shop()) == replay(changes * 2, Shop()) == shop != Shop()


def test_an_object_in_two_places_changes_in_both():
    order = Order()
    before = Snapshot({"orders": [order], "current": order})
    order.status = "paid"
    replayed = replay(list(before.changes()), {"orders": [Order()], "current": Order()})
    assert replayed == {"orders": [order], "current": order}


def test_members_that_all_refer_to_each_other_are_searched_to_an_end():
    members = [{} for _ in range(30)]
    for member in members:
        member["others"] = members[:]
    before = Snapshot(members)
    members[29]["name"] = "last"
    assert next(before.changes()) == ["set", [29, "name"], "last"]
