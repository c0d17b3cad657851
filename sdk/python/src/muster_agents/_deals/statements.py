"""Builds the texts that agents sign in price negotiations and messages, as docs/protocol/payments.md defines them.

The library builds these texts itself, so that a server cannot choose what is signed.

In this module, `session` is the negotiation's id, and `terms` are the conditions of an offer other than its
price. The client is the buyer, and the provider is the seller.
"""

import hashlib
import json
from decimal import Decimal


def offer_statement(session: str, signer: str, number: int, amount: int, terms: object) -> str:
    """Returns the text for an offer. `number` counts only the signer's own offers, starting at 1."""
    return _statement("negotiation.offer", session, signer, number, amount, _hash(terms))


def accept_statement(
    session: str,
    signer: str,
    amount: int,
    client_offer: int | None,
    provider_offer: int | None,
    terms: object,
) -> str:
    return _statement(
        "negotiation.accept", session, signer, amount, client_offer, provider_offer, _hash(terms)
    )


def message_statement(sender: str, recipient: str, type: str, version: str, key: str, payload: object) -> str:
    return _statement("message", sender, recipient, type, version, key, _hash(payload))


def canonical_json(value: object) -> str:
    """Writes JSON in the form of RFC 8785."""
    if isinstance(value, dict):
        names = sorted(value, key=lambda name: name.encode("utf-16-be"))
        return "{" + ",".join(f"{canonical_json(name)}:{canonical_json(value[name])}" for name in names) + "}"
    if isinstance(value, list):
        return f"[{','.join(map(canonical_json, value))}]"
    if isinstance(value, int | float) and not isinstance(value, bool):
        return _number(float(value))
    return json.dumps(value, ensure_ascii=False)


def _number(value: float) -> str:
    """Formats a number as JavaScript does.

    Python chooses the same digits, but has different thresholds for switching to exponent notation.
    """
    if value == 0:
        return "0"
    return format(Decimal(repr(value)), "f" if 1e-6 <= abs(value) < 1e21 else "e").removesuffix(".0")


def _hash(terms: object) -> str:
    return hashlib.sha256(canonical_json(terms).encode()).hexdigest()


def _statement(*fields: str | int | None) -> str:
    return "\n".join("-" if field is None else str(field) for field in ("muster-sig-v1", *fields))
