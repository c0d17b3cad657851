"""Decodes text in the charset that the server has stated."""

# The server uses the names of the WHATWG Encoding Standard. Python has other names for these encodings.
_CODECS = {
    "big5": "cp950",
    "euc-kr": "cp949",
    "gbk": "gb18030",
    "iso-8859-8-i": "iso8859_8",
    "shift_jis": "cp932",
    "windows-874": "cp874",
    "x-mac-cyrillic": "mac_cyrillic",
}


def decode_text(content: bytes, charset: str | None) -> str | None:
    """Returns None if Python does not know the charset. The default is UTF-8."""
    name = charset or "utf-8"
    try:
        return content.decode(_CODECS.get(name, name), "replace").removeprefix("\ufeff")
    except (LookupError, ValueError):
        return None
