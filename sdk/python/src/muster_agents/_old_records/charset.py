"""Decodes text as the libraries of format 1 did, which chose the encoding themselves.

They tried the byte order mark, then the declared charset, then UTF-8, and finally Windows-1252. UTF-8 may have a few
damaged characters.
"""

import codecs
import re
from contextlib import suppress
from encodings.aliases import aliases

_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF8: "utf_8_sig",
    codecs.BOM_UTF16_LE: "utf_16",
    codecs.BOM_UTF16_BE: "utf_16",
}
_CHARSET = re.compile(r""";\s*charset\s*=\s*["']?([\w.:-]+)""")
# Text that is labelled with one of these encodings often really uses a Windows encoding with more characters.
# Browsers and the other Muster libraries decode such text with the Windows encoding, so this library does
# too.
_WEB_ALIASES = {
    "latin_1": "cp1252",
    "iso8859_1": "cp1252",
    "iso8859_9": "cp1254",
    "iso8859_11": "cp874",
    "tis_620": "cp874",
    "windows_874": "cp874",
    "shift_jis": "cp932",
    "windows_31j": "cp932",
    "euc_kr": "cp949",
    "windows_949": "cp949",
    "big5": "cp950",
    "gb2312": "gb18030",
    "gbk": "gb18030",
    "utf_16": "utf_16_le",
}
# A declared encoding is used only if it matches this pattern, so that a sender cannot select a codec such as
# unicode_escape. ASCII is left out on purpose, because many programs declare ASCII even for text that is not
# ASCII.
_WEB_ENCODING = re.compile(
    r"utf_16_[lb]e|cp(125\d|866|874|932|949|950)|iso8859_\d\d?|koi8_[ru]|mac_roman|gb18030|big5hkscs|(euc|iso2022)_jp"
)
# Python leaves five bytes of Windows-1252 undefined, which Windows reads as control characters.
_WINDOWS_1252 = {byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(256)}
# A damaged text counts as UTF-8 if it has more than this many valid non-ASCII characters for each invalid
# sequence.
_VALID_PER_DAMAGED = 2


def _is_damaged_utf8(content: bytes) -> bool:
    """Text in another encoding rarely has valid sequences of several bytes, so it has mostly invalid ones."""
    text = content.decode("utf_8", "replace")
    invalid = text.count("\ufffd")
    valid = len(text) - len(text.encode("ascii", "ignore")) - invalid
    return valid > invalid * _VALID_PER_DAMAGED


def _detect_encoding(content: bytes, media_type: str) -> str:
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if content.startswith(mark):
            return encoding

    match = _CHARSET.search(media_type.lower())
    label = match[1].replace("-", "_") if match else ""
    name = aliases.get(label, label)
    declared = _WEB_ALIASES.get(name, name)
    if declared == "cp1252":
        return declared

    candidates = [declared, "utf_8"] if _WEB_ENCODING.fullmatch(declared) else ["utf_8"]
    for encoding in candidates:
        with suppress(UnicodeError, LookupError):
            content.decode(encoding)
            return encoding
    return "utf_8" if _is_damaged_utf8(content) else "cp1252"


def guess_and_decode(content: bytes, media_type: str = "", bytes_max: int | None = None) -> str:
    """Decodes the first `bytes_max` bytes.

    The encoding is detected from the whole content, because the prefix may end in the middle of a character.
    """
    encoding = _detect_encoding(content, media_type)
    prefix = content[:bytes_max]
    if encoding == "cp1252":
        return prefix.decode("latin_1").translate(_WINDOWS_1252)
    return prefix.decode(encoding, "replace")
