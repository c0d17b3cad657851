"""Works out who should receive a task, a message or a price offer, from the `target` that the caller passed.

A target can be an agent, or the name of a kind of task (a *capability*). It can also be a `TaskType`, or a
`Deal` from a price negotiation. The server's API calls a deal an *agreement*, and calls the agent that does
the work the *provider*.
"""

import re
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, NamedTuple

from .._shared.documents import TaskRequest
from .._shared.errors import InvalidRequest, NotFound, make_fatal
from .._shared.marketplace import AgentTarget, Deal, Target
from .._shared.values import digest, without_none
from .._typed.task_type import TaskType, Typed, resolve
from .api import Api, path_of

UUID_PATTERN = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_DID = re.compile(r"did:[^:]+:.+")


class Callee(NamedTuple):
    # A capability name, an agent id, or an agent's decentralized identifier (DID).
    name: str
    task_type: TaskType | None
    # The caller's options, merged with those that the target implies.
    options: Mapping[str, Any]
    # The text by which a replay recognises a call to this target.
    key: str
    # A hash of the capability and the price agreement, with which a replay tells apart two calls to the same
    # agent. It is set only if `key` does not already include that hash.
    variant: str | None = None


def is_agent(name: str) -> bool:
    return bool(UUID_PATTERN.fullmatch(name) or _DID.fullmatch(name))


def _invalid(message: str, field: str) -> InvalidRequest:
    error = InvalidRequest(message, "invalid_payload", {"field": field})
    make_fatal(error)
    return error


def callee_of(target: "Target | Typed", options: Mapping[str, Any], *, may_stream: bool = False) -> Callee:
    if options.get("stream") and not may_stream:
        raise _invalid("only task.call() accepts the `stream` option", "stream")

    selectors = without_none(capability=options.get("capability"), agreement_id=options.get("agreement_id"))
    if isinstance(target, Deal | Mapping):
        # A deal that was passed as a task's input or output arrives as a dict. If the TypeScript library
        # wrote that dict, its keys are in camel case.
        fields: Mapping[str, Any] = asdict(target) if isinstance(target, Deal) else target
        provider = fields.get("provider_agent_id") or fields.get("providerAgentId")
        agreement = fields.get("agreement_id") or fields.get("agreementId")
        if agreement and str(selectors.get("agreement_id", agreement)).lower() != str(agreement).lower():
            raise _invalid(
                "`agreement_id` differs from the id in the deal: omit `agreement_id` when the target is a "
                "deal",
                "agreement_id",
            )
        name = agent_name(provider or fields)
        task_type = None
        selectors = without_none(capability=fields.get("capability"), agreement_id=agreement) | selectors
    else:
        name, task_type = resolve(target)
        if not _DID.fullmatch(str(name)):
            # The record key has only the name. For an agent, the record's `variant` has the hash of the options.
            return Callee(name, task_type, options, name, digest(selectors) if is_agent(str(name)) else None)
    return Callee(name, task_type, {**options, **selectors}, f"{name}:{digest(selectors)}")


def agent_name(agent: AgentTarget | Mapping[str, Any]) -> str:
    """Returns an agent's id or DID."""
    name = agent.get("id") if isinstance(agent, Mapping) else agent
    if not isinstance(name, str) or not is_agent(name):
        raise _invalid(
            f"{agent!r} is not an agent: pass an agent id, a DID or a result of discover()", "agent"
        )
    return name


async def agent_id(api: Api, name: str) -> str:
    """Resolves a decentralized identifier (DID) to an agent id. Any other name is returned unchanged.

    The result of the lookup can change, which must not affect a replay. So call this function only as part of
    sending a request. A replay skips a recorded request, and thereby skips the lookup too.
    """
    if not _DID.fullmatch(name):
        return name
    try:
        return str((await api.request("GET", path_of("agents", name)))["id"])
    except NotFound as error:
        raise NotFound(f"the agent {name} was not found", error.code, error.details) from error


async def with_provider_id(api: Api, request: TaskRequest) -> TaskRequest:
    name = request.get("provider_agent_id")
    return {**request, "provider_agent_id": await agent_id(api, name)} if isinstance(name, str) else request
