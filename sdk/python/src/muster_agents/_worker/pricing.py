"""Declares a worker's handlers and their prices to the server, and rejects tasks that do not pay the price.

A task counts as paid if the server has set aside enough of the client's money for it (*escrow*). Amounts of
money are in millionths of a unit (*micros*).
"""

from collections.abc import Collection
from typing import Any

from .._attempt.attempt import log
from .._replay.records import ROOT_KEY
from .._rest.api import Api
from .._rest.negotiator import Negotiator
from .._shared.amounts import format_amount, micros_of
from .._shared.errors import NotFound, Unauthorized, library_fatal
from .._shared.options import Amount
from .._shared.values import Duration, Object, milliseconds, without_none
from .handler import ON_OFFER, ON_OFFER_FIXED, Handler, Registration, run_handler
from .task import Task


def checked_prices(price: Amount | None, floor: Amount | None) -> tuple[int, int | None]:
    """Validates the asking price and the lowest acceptable price, and returns both in millionths."""
    price_micros = 0 if price is None else micros_of(price, "price", ValueError)
    floor_micros = None if floor is None else micros_of(floor, "floor", ValueError)
    if floor_micros is not None and (not price_micros or floor_micros > price_micros):
        raise ValueError(
            "`floor` requires a positive `price`. Set `price` to the asking price, and `floor` to the "
            "lowest price that you accept. `floor` must not be higher than `price`"
        )
    return price_micros, floor_micros


def declared_terms(price: int, metered: bool, deal_lifetime: Duration | None) -> Object:
    """Validates a handler's terms of sale, and returns them as the server expects them."""
    if metered and price:
        raise ValueError(
            "a handler cannot have both `price` and `metered`: a metered handler calls `task.charge`"
        )
    lifetime_ms = None if deal_lifetime is None else milliseconds(deal_lifetime)
    if lifetime_ms is not None and lifetime_ms <= 0:
        raise ValueError("`deal_lifetime` must be a positive duration")
    return without_none(
        price=format_amount(price) if price else None, metered=metered or None, agreement_ms=lifetime_ms
    )


def requiring_price(handler: Handler, price: int) -> Handler:
    """Wraps a handler so that it fails unpaid tasks.

    The server checks the amount when it accepts an order, and the order then keeps its price. This check is
    still needed, because a task without any payment may have been submitted before the handler had a price.
    """

    async def run(task: Task) -> Any:
        attempt = task._attempt
        is_in_escrow = attempt.task.get("escrow") == "held"
        escrow_micros = micros_of(task.price or 0) if is_in_escrow else 0
        # A metered task has no fixed price, but may continue if it began before the price was set.
        has_begun = bool(attempt.replay.records.children_of(ROOT_KEY))
        # A task with an `agreement_id` has a negotiated price, which replaces the listed price.
        is_paid = escrow_micros > 0 or (is_in_escrow and has_begun) or attempt.task.get("agreement_id")
        # An agent does not pay itself, and a dry run of a replay (`is_check`) needs no payment.
        if not (is_paid or attempt.is_for_own_agent or attempt.is_check):
            raise library_fatal(
                f"the price of {attempt.task['capability']!r} is {format_amount(price)}, but this task has "
                f"{format_amount(escrow_micros)} in escrow: submit the task with a price of {format_amount(price)}, "
                "or negotiate a deal",
                client_fault=True,
            )
        return await run_handler(handler, attempt)

    return run


def _needs_signing_key(registration: Registration) -> bool:
    # A seller with fixed prices works without a key, and then rejects offers.
    return registration.answers_offers and registration.capability != ON_OFFER_FIXED


def _warn_of_bypassed_offer_handler(registrations: Collection[Registration]) -> None:
    """Warns that a `floor` takes a capability's offers away from the application's offer handler."""
    names = [registration.capability for registration in registrations]
    if ON_OFFER not in names:
        return

    for name in names:
        if f"{ON_OFFER}:{name.strip()}" in names:
            log.warning(
                'The handler for "offer" gets no offers for %r, because that capability has a `floor`. To answer '
                "them yourself, remove the `floor`.",
                name,
            )


async def declare_handlers(api: Api, negotiator: Negotiator, registrations: Collection[Registration]) -> str:
    """Declares the capabilities and handlers, and returns the agent's id."""
    _warn_of_bypassed_offer_handler(registrations)

    # A value of None removes the schema or the offer handler that an earlier deployment declared.
    schemas = {
        registration.capability: registration.input_schema
        for registration in registrations
        if not registration.is_trigger
    }
    handlers: dict[str, Object | None] = {f"{ON_OFFER}:{name.strip()}": None for name in schemas}
    handlers |= {
        registration.capability: registration.declared_options or {} for registration in registrations
    }
    versions = {
        registration.capability: registration.version or 0
        for registration in registrations
        if not registration.is_trigger
    }
    body = {
        "add_capabilities": list(schemas),
        "input_schemas": schemas,
        "handler_versions": versions,
        "handlers": handlers,
    }

    try:
        if any(map(_needs_signing_key, registrations)):
            await negotiator.signer()
        agent = await api.request("PUT", "/api/v1/agents/me", body)
    except (NotFound, Unauthorized) as error:
        if error.code not in ("not_found", "forbidden"):
            raise
        message = (
            "Set MUSTER_KEY to an agent key with default scopes, such as the key that `muster init` creates."
        )
        raise Unauthorized(message, error.code) from error

    return str(agent["id"])
