"""Defines rules and usage queries. A rule limits an account's tasks, and a usage query totals their usage."""

from collections.abc import Mapping
from datetime import date, timedelta, tzinfo
from typing import Literal, TypedDict

from .._rest.schedules import option_ms, zone_name
from .._shared.encoding import to_json
from .._shared.option_names import check_option_names
from .._shared.options import Amounts, Tags
from .._shared.values import Duration, Object


class RuleLimits(TypedDict, total=False):
    """The limits that a rule enforces."""

    running: int
    """The maximum number of tasks that can run at the same time. Set it to 0 to pause the matching tasks.

    A waiting task names the rule in `held_by`, and its deadline still applies.
    """
    open: int
    """The maximum number of unfinished tasks, whether they are queued, running or parked. Child tasks do not count.

    When the `open` limit is reached, Muster rejects new tasks with the error `open_limit_reached`.
    """
    use: Amounts
    """The maximum usage in each period, as in `{"tokens": 100000}`.

    To limit how many tasks can start in each period, set a limit named `tasks`, as in `{"tasks": 100}`.
    """


class Rule(RuleLimits, total=False):
    """A limit on the tasks that have certain tags."""

    match: Tags
    """The rule applies only to tasks that have these tags.

    Besides tag names, `match` accepts the keys `capability`, `user` and `conversation`, as in
    `match={"capability": "support"}`.
    """
    per: str
    """The name of a tag, such as `org`. The limits apply separately to each value of this tag."""
    every: Duration | Literal["day", "month"]
    """The period over which usage is counted.

    For example, `use={"tokens": 1000}, every="1h"` allows 1,000 tokens per hour.
    """
    time_zone: str | tzinfo
    """The time zone that determines when a day or month starts, such as `Europe/Berlin`."""
    then: Literal["wait", "fail", "ask"]
    """Specifies whether tasks wait, fail or ask for approval when they reach the limit in the rule's `use` option.

    A rule that has the `then` option is a budget: once the allowed amount is spent, no new step starts. A rule without
    that option is a rate limit, which only slows tasks down.
    """
    fair: bool
    """If true, Muster shares workers fairly between groups of tasks. Tasks are grouped by the tag in `per`.

    For example, if `per` is "org", organisations take turns, so a large backlog in one organisation does not block
    the others.
    """
    exceptions: Mapping[str, RuleLimits]
    """Sets different limits for specific tag values.

    For example, if `per` is "org", `{"acme": {"running": 20}}` lets 20 tasks with the tag `org=acme` run at once.
    """


def rule_request(rule: Rule) -> Object:
    # A rule that the server has returned has `every_ms`.
    check_option_names("a rule", rule, {*Rule.__optional_keys__, "every_ms"})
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
    """The filters and grouping options of `Client.usage`."""

    per: str
    """The name of a tag to group by, such as `org`. The result has a separate total for each value of this tag."""
    every: Literal["hour", "day"]
    """Groups the totals by hour or by day."""
    tags: Tags
    since: date | timedelta | str
    """The start of the time range.

    A string can be a date, or a duration such as "2h", which means two hours ago. The default is 30 days ago.
    """
    before: date | timedelta | str
