"""Amounts of money. The library computes with integer millionths (micros), and exposes decimal strings."""

import re
from collections.abc import Callable
from decimal import Decimal

from .errors import library_fatal

_MICROS_PER_UNIT = 1_000_000
MICROS_MAX = 2**63 - 1
_AMOUNT = re.compile(r"([0-9]{1,13})(?:\.([0-9]{1,6})0*)?")
# How far a float may be from the amount that it stands for. The server uses the same numbers.
_FLOAT_ERROR_MAX = 1e-9
# Large floats are less precise, so their error may also be this fraction of their value.
_FLOAT_RELATIVE_ERROR_MAX = 1e-14
# Zero allows a smaller error, so that a very low price is rejected instead of becoming free.
_FLOAT_ERROR_AT_ZERO_MAX = 1e-12
# Above this value, a float cannot tell neighbouring amounts apart.
_FLOAT_MAX = 1e9


def _nearest_micros(value: float) -> int | None:
    """Returns the amount that is within rounding error of a float, if there is one."""
    if not abs(value) <= _FLOAT_MAX:
        return None
    micros = round(value * _MICROS_PER_UNIT)
    error = abs(value - micros / _MICROS_PER_UNIT)
    error_max = (
        max(_FLOAT_ERROR_MAX, value * _FLOAT_RELATIVE_ERROR_MAX) if micros else _FLOAT_ERROR_AT_ZERO_MAX
    )
    return micros if micros >= 0 and error < error_max else None


def micros_of(
    amount: object, what: str = "an amount", error: Callable[[str], Exception] = library_fatal
) -> int:
    """Converts an amount to millionths. Raises `error` if it is invalid or would have to be rounded.

    A float that is within rounding error of an amount, such as `3 * 0.1`, is that amount.
    """
    if isinstance(amount, float) and (nearest := _nearest_micros(amount)) is not None:
        return nearest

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
