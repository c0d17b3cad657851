"""Rejects the features of the OpenAI Agents SDK that a replay could not continue."""

from typing import Any

from agents import Agent, AsyncComputer, Computer, ComputerTool, Handoff, RunConfig
from agents.sandbox import SandboxAgent

from .._shared.errors import library_fatal
from .._shared.values import Object

STORE_OPTIONS = ("session", "conversation_id", "previous_response_id")
"""The run options that refer to a history outside Muster."""


def handoff_target(handoff: Agent[Any] | Handoff[Any, Any]) -> Agent[Any] | None:
    """Returns a handoff's agent, or None for a `Handoff` that chooses its agent when it is invoked."""
    target = handoff if isinstance(handoff, Agent) else handoff._agent_ref and handoff._agent_ref()
    return target if isinstance(target, Agent) else None


def reachable_agents(first: Agent[Any], *, through_tools: bool = False) -> list[Agent[Any]]:
    """Returns an agent and all agents that it can hand off to, nearest first."""
    found = [first]
    for agent in found:
        others = [handoff_target(handoff) for handoff in agent.handoffs]
        if through_tools:
            others += [getattr(tool, "_agent_instance", None) for tool in agent.tools]
        for other in others:
            if other and not any(other is known for known in found):
                found.append(other)
    return found


def refuse_options(options: Object, config: RunConfig, has_input: bool) -> None:
    if options.get("session") is not None:
        raise library_fatal(
            "the option `session` is not supported, because a replay would add the same messages to the "
            "session twice. Remove the option: Muster stores the conversation for you"
        )

    for name in STORE_OPTIONS:
        if options.get(name) is not None and not has_input:
            raise library_fatal(
                f"the option `{name}` would send the conversation to the model twice, because Muster already "
                "sends the history. Remove the option. To chain responses within one run, use "
                "`auto_previous_response_id`"
            )

    if config.sandbox is not None:
        raise library_fatal(
            "`run_config.sandbox` is not supported, because a replay cannot restore the files in the sandbox: "
            "remove that option"
        )


def refuse_agents(first: Agent[Any]) -> None:
    for agent in reachable_agents(first, through_tools=True):
        if isinstance(agent, SandboxAgent):
            raise library_fatal(
                f"{agent.name} is a SandboxAgent, which is not supported because a replay cannot restore "
                "its workspace"
            )
        for tool in agent.tools:
            if isinstance(tool, ComputerTool) and not isinstance(tool.computer, Computer | AsyncComputer):
                raise library_fatal(
                    f"the ComputerTool of {agent.name} would create a new computer in each replay. "
                    "Instead of a factory, pass a Computer instance that keeps its state when the "
                    "worker restarts"
                )
