"""Parses durations such as "15m".

This module must accept the same spellings as Muster's commands. sdk/tests/spellings.json has their shared
test cases.
"""

import re
from fractions import Fraction

_UNIT_MS = {
    "w|wks?|weeks?": 604_800_000,
    "d|days?": 86_400_000,
    "h|hrs?|hours?": 3_600_000,
    "m|mins?|minutes?": 60_000,
    "s|secs?|seconds?": 1_000,
    "ms|msecs?|millis?|milliseconds?": 1,
}
_NUMBER = r"([0-9]+(?:[.,][0-9]+)?|\.[0-9]+)"
_NUMBERS_WITH_UNITS = re.compile("".join(f"(?:{_NUMBER} ?(?:{names})(?:,? )?)?" for names in _UNIT_MS))
_ISO_8601 = re.compile(f"p(?:{_NUMBER}w)?(?:{_NUMBER}d)?(?:t(?:{_NUMBER}h)?(?:{_NUMBER}m)?(?:{_NUMBER}s)?)?")
_AMBIGUOUS_PATTERNS = {
    r"^[\d., ]+M(?![A-Za-z])": "M is ambiguous: write `m` for minutes. For months, use a number of days, such as 30d",
    r"\d,\d{3}(?!\d)": "the comma is ambiguous: instead of 3,600s, write 3600s or 3.6s",
    r"(?i)\d ?(mo|y)|^p\d+m": "months and years have no fixed length: give days, such as 30d",
    r"(?i)[a-z:] ?[\d.]+$": "the last number is ambiguous without a unit: add a unit to each number, as in 1h30m",
}


def parse_ms(raw_text: str) -> int:
    """Returns milliseconds. A number without a unit means seconds. Raises a `ValueError` that suggests a fix."""
    text = " ".join(raw_text.split())
    for pattern, reason in _AMBIGUOUS_PATTERNS.items():
        if re.search(pattern, text):
            raise ValueError(f"{raw_text!r} is not a duration, because {reason}")
    text = f"{text}s" if re.fullmatch(_NUMBER, text) else text.lower()
    match = _NUMBERS_WITH_UNITS.fullmatch(text) or _ISO_8601.fullmatch(text)
    if not match or not any(match.groups()):
        raise ValueError(f"{raw_text!r} is not a duration such as 60s, 15m, 2h or 3d")
    components = zip(match.groups("0"), _UNIT_MS.values(), strict=False)
    return round(sum(Fraction(number.replace(",", ".")) * ms for number, ms in components))
