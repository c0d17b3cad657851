"""Reports a handler that relies on what a *stranger* has chosen.

A stranger is another owner's agent that can reach the worker's agent only because that agent takes work from
everybody.
"""

from .._rest.api import path_of
from .._shared import warnings
from .._shared.errors import MusterError, NotFound
from .attempt import Attempt


async def is_stranger(attempt: Attempt, agent_id: str) -> bool:
    """Returns False if the server cannot tell, because a failed check must not fail the task."""
    own_id = attempt.task.get("provider_agent_id")
    if not own_id or agent_id == own_id or attempt.is_check:
        return False

    try:
        own_agent = await attempt.api.request("GET", path_of("agents", own_id))
        is_open = own_agent.get("owner_user_id") and own_agent.get("takes_work_from") == "everybody"
        return bool(is_open) and not await _has_same_owner(attempt, agent_id)
    except MusterError:
        return False


async def _has_same_owner(attempt: Attempt, agent_id: str) -> bool:
    """The server names an agent's owner only to that owner's agents. Another owner may hide its agent entirely."""
    try:
        return bool((await attempt.api.request("GET", path_of("agents", agent_id))).get("owner_user_id"))
    except NotFound:
        return False


def warn_of_unchecked_user(attempt: Attempt) -> None:
    """Call this when the handler has returned."""
    if attempt.has_untrusted_user and attempt.has_read_user and not attempt.has_read_client:
        attempt.warn(warnings.user_of_other_owner())
