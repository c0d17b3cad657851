"""Builds message lists as the libraries of formats 0 and 1 did, because a handler may pass a list to a step."""

import codecs

from .._messages.exchanges import ListStyle
from .._messages.files import File
from .charset import guess_and_decode


def _declared_types(file: File) -> str:
    """Returns the media types of an inline file's part and of its `data:` URL, with their parameters."""
    header = file.part["url"][5:].partition(",")[0]
    return f"{file.part['media_type']};{header}".lower()


def _decode_format_0(file: File, size: int) -> str:
    included = file.content[:size]
    if included.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return included.decode("utf-16", "replace")
    return included.decode("latin-1" if "iso-8859-1" in _declared_types(file) else "utf-8-sig", "replace")


def _decode_format_1(file: File, size: int) -> str:
    return guess_and_decode(file.content, _declared_types(file), size)


OLD_LIST_STYLES = {
    0: ListStyle(_decode_format_0, has_denial_reasons=False, has_file_names=False),
    1: ListStyle(_decode_format_1),
}
"""The style for each old format."""
