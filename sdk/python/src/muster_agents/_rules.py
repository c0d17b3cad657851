"""An owner's limits on their tasks."""

from collections.abc import Mapping
from typing import Literal, TypedDict

from ._options import Tags
from ._values import Duration


class RuleLimits(TypedDict, total=False):
    # How many tasks workers may have at once; 0 is a pause.
    running: int
    # How many tasks may start within `every`.
    use: Mapping[Literal["tasks"], int]


class Rule(RuleLimits, total=False):
    # The tags that a task must have, `capability`, `user` and `conversation` among them.
    match: Tags
    # A tag each of whose values has the limits to itself.
    per: str
    every: Duration
    # Whether the values of `per` take turns in a queue.
    fair: bool
    # Other limits for single values of `per`.
    exceptions: Mapping[str, RuleLimits]
