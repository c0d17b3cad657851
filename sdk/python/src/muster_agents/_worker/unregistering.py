"""Tells the server which handlers of earlier deployments the agent no longer has.

A worker cannot infer this from its own handlers, because another worker of the agent may serve the rest.
"""

from collections.abc import Collection

from .._rest.api import Api
from .._shared.errors import MusterError
from .handler import Registration

_TRIGGER_PREFIX = "on:"


async def unregister_handlers(api: Api, names: Collection[str], served: Collection[Registration]) -> None:
    """Removes these capabilities and `on:` handlers from the agent."""
    if not names:
        return

    for name in names:
        if any(registration.serves(name) for registration in served):
            message = (
                f"the worker has a handler for {name!r}, and also unregisters it: remove one of the two."
            )
            raise MusterError(message, "invalid_option")

    capabilities = [name for name in names if not name.startswith(_TRIGGER_PREFIX)]
    triggers = {name: None for name in names if name.startswith(_TRIGGER_PREFIX)}
    body = {"remove_capabilities": capabilities, "handlers": triggers}
    await api.request("PUT", "/api/v1/agents/me", body)
