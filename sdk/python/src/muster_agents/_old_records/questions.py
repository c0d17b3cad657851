"""Finds the questions of formats 0 and 1, whose digests cover the default answer."""

from .._replay.records import FORMAT, Records
from .._shared.documents import Question
from .._shared.values import digest


def old_question_digests(question: Question) -> list[str]:
    """Returns the digests that a record of this question may have, if the question has or had a default."""
    # An approval has only two possible defaults, so it is found even if its default has changed.
    variants = [{**question, "default": value} for value in (True, False) if question["kind"] == "approval"]
    return [digest(variant) for variant in (question, *variants)]


def old_question_name(records: Records, parent_key: str, question: Question) -> str | None:
    """Returns the name in the record key of a question that has no id."""
    if records.oldest_format == FORMAT:
        return None
    names = old_question_digests(question)
    return next((name for name in names if records.with_stem(f"{parent_key}/question:{name}")), None)
