"""Amounts of money. The library computes with integer millionths (micros), and exposes decimal strings."""

import re
from decimal import Decimal

from .errors import Fatal

_MICROS_PER_UNIT = 1_000_000
MICROS_MAX = 2**63 - 1
_AMOUNT = re.compile(r"([0-9]{1,13})(?:\.([0-9]{1,6})0*)?")


def micros_of(amount: object, what: str = "an amount", error: type[Exception] = Fatal) -> int:
    """Converts an amount to millionths. Raises `error` if it is invalid or would have to be rounded."""
    text = format(Decimal(str(amount)), "f") if isinstance(amount, float | Decimal) else str(amount)
    if match := _AMOUNT.fullmatch(text):
        micros = int(match[1] + (match[2] or "").ljust(6, "0"))
        if micros <= MICROS_MAX:
            return micros
    raise error(
        f"{what} must be a decimal number that is 0 or more and has at most six decimal places, but it is "
        f"{amount!r}"
    )


def format_amount(micros: int) -> str:
    """Formats millionths as a decimal string, in the same way as the server."""
    units, fraction = divmod(micros, _MICROS_PER_UNIT)
    return f"{units}.{fraction:06}".rstrip("0") if fraction else str(units)
