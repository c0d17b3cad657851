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
