"""Keeps this library from replaying the records of a library in another language.

The languages hash arguments and encode results differently, so such a replay could repeat a step or misread its result.
"""

from collections.abc import Iterable

from .._shared.errors import ReplayDiverged
from .records import LANGUAGE, Record, state_of


def language_error(records: Iterable[Record]) -> ReplayDiverged | None:
    """Returns an error if a record is from another language.

    Records from older releases do not name a language, and are accepted.
    """
    for record in records:
        if (language := state_of(record).get("language", LANGUAGE)) != LANGUAGE:
            return ReplayDiverged(
                f"this task's steps were recorded in another language ({language}), so the {LANGUAGE} "
                f"library cannot replay them. Retry the task with a {language} worker. To prevent this "
                "error, use a different handler `version` in each language"
            )
    return None
