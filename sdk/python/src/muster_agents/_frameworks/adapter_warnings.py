"""The warnings that only the adapters give. As in _shared/warnings.py, a message is the same in every replay."""

from .._shared.warnings import WorkerWarning


def describe_model(name: str | None) -> str:
    return f"the model {name!r}" if name else "an unnamed model"


def cost_unknown(model: str | None) -> WorkerWarning:
    return WorkerWarning(
        "usage_missing",
        f"The `cost` function returned None for {describe_model(model)}, so that cost does not count towards "
        "any budget.",
        "Return a cost for every model. If the model is free, or you report its cost with `use`, return 0.",
    )


def response_truncated(reason: str) -> WorkerWarning:
    if reason == "content_filter":
        return WorkerWarning(
            "answer_truncated",
            "The provider's content filter stopped a model's response, so the response is incomplete.",
            "Check the task's result before you use it.",
        )
    return WorkerWarning(
        "answer_truncated",
        "A model reached its token limit, so its response is incomplete.",
        "Raise the token limit, or shorten the history.",
    )


def agent_in_thread_not_metered() -> WorkerWarning:
    return WorkerWarning(
        "usage_missing",
        "A tool or a callback ran an OpenAI agent in another thread, so its tokens do not count towards any "
        "budget.",
        "Await `Runner.run` in an async function, or report the usage with `use`.",
    )


def handoff_repeated(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_restarted",
        f"The callback of the handoff '{name}' is not a step, so this replay has repeated the work that it awaits.",
        "Wrap that work in `task.step`, or create the handoff with the SDK's `handoff()` helper.",
    )


def subagent_repeated(name: str) -> WorkerWarning:
    return WorkerWarning(
        "step_restarted",
        f"The sub-agent '{name}' runs as one step, which has started again, so its finished tool calls may be "
        "repeated.",
        "Check the tools' effects for duplicates. To record each call, remove `on_stream`, `session`, "
        "`conversation_id` and `previous_response_id` from as_tool().",
    )


def graph_over_budget() -> WorkerWarning:
    return WorkerWarning(
        "rule_not_enforced",
        "The graph continues although a budget is spent, because pausing would repeat the work of a running node.",
        "Pass a subgraph to `add_node` instead of calling it in a node. Put each model or tool call of a node "
        "into its own `@task`.",
    )


def context_overwritten(subject: str, label: str) -> WorkerWarning:
    return WorkerWarning(
        "run_state_changed",
        f"The replay began with another value of `{label}` than {subject} had, and replaced it with the value "
        "that was recorded.",
        "Create the context with the same values in every attempt, for example by loading them in a step.",
    )
