"""Turns a graph's interrupts into questions for a person, and converts the answers to the format that the
graph expects.

A request from LangChain's `HumanInTheLoopMiddleware` can become a yes-or-no approval of a tool call.
"""

from dataclasses import dataclass
from typing import Any

from langgraph.types import Interrupt

from .._frameworks.approvals import ask_approval, denial_message
from .._shared.encoding import checked_json
from .._shared.values import Object, as_text
from .._worker.task import Respondent, Task
from ._view import View


@dataclass
class Questions:
    task: Task
    view: View
    to: Respondent
    # Whether the requests of `HumanInTheLoopMiddleware` become approvals.
    approvals: bool
    has_asked: bool = False

    async def ask(self, interrupt: Interrupt) -> Any:
        # Older versions of LangGraph have no schemas.
        schema = getattr(interrupt, "response_schema", None)
        match interrupt.value:
            case {"action_requests": list(requests), "review_configs": list(reviews)} if (
                self._can_be_approval(reviews)
            ):
                return {"decisions": await self._decide_each(interrupt.id, requests)}
            case {"type": "tool_approval", "tool_call_id": str(call)} as request if (
                self._schema_allows_approval(schema)
            ):
                return await self._decide(interrupt.id, request, call if self.view.is_open(call) else None)
            case value:
                return await self.ask_plainly(value, interrupt.id, schema)

    async def ask_plainly(self, value: Any, id: str | None = None, schema: Object | None = None) -> Any:
        match value:
            case {"approve": str(prompt)}:
                return await self.task.approve(prompt, id, self.to)
            case _:
                return await self.task.ask(
                    as_text(checked_json("an interrupt's value", value)), id, self.to, schema
                )

    def _can_be_approval(self, reviews: list[Object]) -> bool:
        return self.approvals and all(
            {"approve", "reject"} <= {*review["allowed_decisions"]} for review in reviews
        )

    def _schema_allows_approval(self, schema: Object | None) -> bool:
        """Returns whether a request about a single tool call can become a yes-or-no approval.

        Such a request lists its allowed decisions only in its response schema.
        """
        decisions = (schema or {}).get("discriminator", {}).get("mapping", {})
        return self._can_be_approval([{"allowed_decisions": decisions}])

    async def _decide_each(self, id: str, requests: list[Object]) -> list[Object]:
        decisions = []
        used_calls = set()
        for number, request in enumerate(requests, 1):
            calls = self.view.open_calls(request["name"], request["args"])
            call = next((call for call in calls if call not in used_calls), None)
            used_calls.add(call)
            decisions.append(await self._decide(f"{id}.{number}", request, call))
        return decisions

    async def _decide(self, id: str, request: Object, call: str | None) -> Object:
        """Asks for one approval. `call` is None if the call is not in the stream, as for an agent inside a tool."""
        prompt = request.get("description") or f"Run {request['name']} with {as_text(request['args'])}?"
        is_approved, reason = await ask_approval(self.task._attempt, prompt, id, self.to, call)
        if is_approved:
            return {"type": "approve"}
        if call:
            self.view.denied.add(call)
            # Write the denial inside a step. Another graph may be running in parallel, and the library
            # rejects output outside a step while other steps are open.
            await self.task.step(
                "denial", self.task.part, {"type": "tool_result", "call": call, "denied": True}
            )
        return {"type": "reject", "message": denial_message(reason)} if reason else {"type": "reject"}
