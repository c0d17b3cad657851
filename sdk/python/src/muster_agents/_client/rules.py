"""An owner's limits on their tasks, and the sums of what those use."""

from collections.abc import Mapping
from datetime import date, timedelta, tzinfo
from typing import Literal, TypedDict

from .._rest.schedules import option_ms, zone_name
from .._shared.encoding import to_json
from .._shared.options import Amounts, Tags
from .._shared.values import Duration, Object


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
    time_zone: str | tzinfo
    """The zone in which a day or month begins, such as "Europe/Berlin"."""
    then: Literal["wait", "fail", "ask"]
    """Makes `use` a budget, and says what happens once that is spent."""
    fair: bool
    """Whether the values of `per` take turns in a queue."""
    exceptions: Mapping[str, RuleLimits]
    """Other limits for single values of `per`."""


def rule_request(rule: Rule) -> Object:
    body: Object = dict(rule)
    every = rule.get("every")
    if isinstance(every, str) and (period := every.strip().lower()) in ("day", "month"):
        body["every"] = period
    elif every is not None:
        body |= {"every": None, "every_ms": option_ms("every", every)}
    if "time_zone" in rule:
        body["time_zone"] = zone_name(rule["time_zone"])
    return dict(to_json(body))


class UsageQuery(TypedDict, total=False):
    """Which sums `usage` gives."""

    per: str
    """A tag, such as "org". Each of its values gets a sum."""
    every: Literal["hour", "day"]
    """Gives a sum for each hour or day."""
    tags: Tags
    since: date | timedelta | str
    """A time may also be a text: a day, or an age such as "2h". By default it is 30 days ago."""
    before: date | timedelta | str
