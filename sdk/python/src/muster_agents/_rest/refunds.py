"""The requests that refund, accept or dispute a task that has ended."""

from collections.abc import Callable
from typing import cast

from .._shared.amounts import format_amount, micros_of
from .._shared.errors import library_fatal
from .._shared.marketplace import Dispute, Refund
from .._shared.options import Amount
from .._shared.values import Object, without_none
from .api import Api, path_of


def checked_amount(amount: Amount | None, error: Callable[[str], Exception] = library_fatal) -> str | None:
    return None if amount is None else format_amount(micros_of(amount, "a refund", error))


async def refund(api: Api, task_id: str, amount: str | None, key: str | None) -> Refund:
    body = without_none(amount=amount, key=key)
    made = await api.request("POST", f"{path_of('tasks', task_id)}/refund", body)
    return Refund(id=made["id"], amount=made["amount"], duplicate=made["duplicate"])


async def accept(api: Api, task_id: str) -> None:
    await api.request("POST", f"{path_of('tasks', task_id)}/accept", {})


async def open_dispute(api: Api, task_id: str, reason: str, key: str) -> Dispute:
    body = {"reason": reason, "key": key}
    return _dispute_of(await api.request("POST", f"{path_of('tasks', task_id)}/dispute", body))


async def withdraw_dispute(api: Api, task_id: str) -> Dispute:
    return _dispute_of(await api.request("POST", f"{path_of('tasks', task_id)}/dispute/withdraw", {}))


async def disputed_tasks(api: Api, limit: int | None) -> list[Object]:
    return await api.newest_items("/api/v1/tasks", limit, "disputed_tasks", disputed=True)


def _dispute_of(task: Object) -> Dispute:
    return cast(Dispute, {"closed_at": None, "awarded": None, "decided_by": None, **task["dispute"]})
