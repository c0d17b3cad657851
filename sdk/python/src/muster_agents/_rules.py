"""An owner's limits on their tasks, and the sums of what those use."""

from collections.abc import Mapping
from datetime import datetime
from typing import Literal, TypedDict

from ._options import Amounts, Tags
from ._values import Duration


class RuleLimits(TypedDict, total=False):
    # How many tasks workers may have at once; 0 is a pause.
    running: int
    # How much of each meter `every` may have. The meter "tasks" counts starts.
    use: Amounts


class Rule(RuleLimits, total=False):
    # The tags that a task must have, `capability`, `user` and `conversation` among them.
    match: Tags
    # A tag each of whose values has the limits to itself.
    per: str
    every: Duration | Literal["day", "month"]
    # For a day or month, such as "Europe/Berlin".
    time_zone: str
    # Makes `use` a budget.
    then: Literal["wait", "fail", "ask"]
    # Whether the values of `per` take turns in a queue.
    fair: bool
    # Other limits for single values of `per`.
    exceptions: Mapping[str, RuleLimits]


class UsageQuery(TypedDict, total=False):
    # A tag each of whose values gets a sum.
    per: str
    every: Literal["hour", "day"]
    tags: Tags
    # A time may also be a text: a day, or an age such as "2h". By default it is 30 days ago.
    since: datetime | str
    before: datetime | str
