"""An owner's limits on their tasks, and the sums of what those use."""

from collections.abc import Mapping
from datetime import datetime
from typing import Literal, TypedDict

from .._shared.options import Amounts, Tags
from .._shared.values import Duration


class RuleLimits(TypedDict, total=False):
    """What a rule allows."""

    running: int
    """How many tasks workers may have at once; 0 is a pause."""
    open: int
    """How many submitted tasks may be open at once. A further submission is rejected with `open_limit_reached`."""
    use: Amounts
    """How much of each meter may be used in a period of `every`. The meter "tasks" counts starts."""


class Rule(RuleLimits, total=False):
    """A limit on the tasks that have certain tags."""

    match: Tags
    """The tags that a task must have, `capability`, `user` and `conversation` among them."""
    per: str
    """A tag, such as "org". Each of its values has the limits to itself."""
    every: Duration | Literal["day", "month"]
    """The period of `use`."""
    time_zone: str
    """The zone in which a day or month begins, such as "Europe/Berlin"."""
    then: Literal["wait", "fail", "ask"]
    """Makes `use` a budget, and says what happens once that is spent."""
    fair: bool
    """Whether the values of `per` take turns in a queue."""
    exceptions: Mapping[str, RuleLimits]
    """Other limits for single values of `per`."""


class UsageQuery(TypedDict, total=False):
    """Which sums `usage` gives."""

    per: str
    """A tag, such as "org". Each of its values gets a sum."""
    every: Literal["hour", "day"]
    """Gives a sum for each hour or day."""
    tags: Tags
    since: datetime | str
    """A time may also be a text: a day, or an age such as "2h". By default it is 30 days ago."""
    before: datetime | str
