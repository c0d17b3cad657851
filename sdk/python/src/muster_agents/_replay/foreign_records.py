"""Keeps this library from replaying the records of another language, or of a newer format.

Such records hash arguments and encode results differently, so a replay could repeat a step or misread its result.
"""

from .._shared.errors import ReplayDiverged
from .records import FORMAT, LANGUAGE, RecordState, format_in


def foreign_record_error(state: RecordState) -> ReplayDiverged | None:
    """Returns an error if this library cannot read a record with this state."""
    if (language := state.get("language", LANGUAGE)) != LANGUAGE:
        return ReplayDiverged(
            f"this task's steps were recorded in another language ({language}), so the {LANGUAGE} "
            f"library cannot replay them. Retry the task with a {language} worker. To prevent this "
            "error, use a different handler `version` in each language"
        )
    if (format := format_in(state)) > FORMAT:
        return ReplayDiverged(
            f"this task's steps were recorded in a newer format ({format}) than this library can replay. "
            "Upgrade the library, and retry the task"
        )
    return None
