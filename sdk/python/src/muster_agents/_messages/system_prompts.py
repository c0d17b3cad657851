"""Notices a program that builds lists for Anthropic, which omit the system messages, but never reads those messages.

A correct program may call `system()` just after `anthropic()`, or on another history. So the state belongs to
the process, and the first omission only starts a grace period.
"""

import time

from .._shared.notices import warn_once

_GRACE_SECONDS = 10


class SystemPromptWatch:
    def __init__(self) -> None:
        self._has_been_read = False
        self._first_omission: float | None = None

    def note_read(self) -> None:
        self._has_been_read = True

    def note_omitted(self) -> None:
        if self._first_omission is None:
            self._first_omission = time.monotonic()
        elif not self._has_been_read and time.monotonic() - self._first_omission > _GRACE_SECONDS:
            warn_once(
                "`anthropic()` omits a history's system messages, and this program has not called `system()`. "
                "If the model should get them, pass `history.system()` as the `system` parameter."
            )


system_prompts = SystemPromptWatch()
