"""Decides how each file in a conversation's history is passed to a model.

This module detects a file's format, and knows which model APIs accept that format. If an API does not accept
a file, the file is replaced with its text content or with a placeholder.
"""

import base64
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote_to_bytes

from .._shared.charset import decode_text
from .._shared.class_paths import pin_class_paths
from .._shared.errors import InvalidRequest
from .._shared.file_values import reference_to
from .._shared.media_types import UNKNOWN_TYPE as _UNKNOWN
from .._shared.parts import FilePart

_PDF = "application/pdf"
# The first bytes of each format that every provider accepts. A file's format is detected from these bytes,
# because Anthropic rejects a file whose bytes do not match its media type.
_SIGNATURES = {
    "image/png": rb"\x89PNG",
    "image/jpeg": rb"\xff\xd8\xff",
    "image/gif": rb"GIF8[79]a",
    "image/webp": rb"(?s)RIFF....WEBP",
    _PDF: rb"%PDF-",
}
# Matches the first bytes of HEIC, AVIF, BMP, TIFF, SVG and HTML files. People often save these with a wrong
# extension, such as .png or .jpg.
_OTHER_SIGNATURE = re.compile(rb"(?s)....ftyp|BM|II\*\x00|MM\x00\*|<")
_OTHER_IMAGE_URL = re.compile(r"[^?#]*\.(avif|bmp|heic|heif|ico|svg|tif|tiff)([?#]|\Z)")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0e-\x1a]")
# The fields in which MCP, providers and frameworks put a file's type and its base64.
_TYPE_FIELDS = ("media_type", "mediaType", "mime_type", "mimeType")
_CONTENT_FIELDS = ("data", "base64", "blob")
# Matches base64 of at least 64 characters. A shorter string could just as well be a word or an id.
_CHARSET = re.compile(r"""charset=["']?([\w-]+)""")
_BASE64 = re.compile(r"[A-Za-z0-9+/_=\r\n-]{64,}")

# Anthropic allows 5 MiB of base64.
_IMAGE_BYTES_MAX = 5 * 1024 * 1024 // 4 * 3
_IMAGE_SIDE_PIXELS_MAX = 8000
# A text file from an earlier message is cut to this size, so that one long log cannot fill the model's
# context in every later turn.
_EARLIER_TEXT_BYTES_MAX = 256 * 1024
CUT_FILE_NOTE = "[The rest of the file is not shown]"
_URL_CHARS_MAX = 2048


Decoder = Callable[["File", int], str | None]
"""Decodes the given number of bytes at the start of a file. It returns None if it cannot."""


def decode_as_stated(file: "File", size: int) -> str | None:
    return decode_text(file.content[:size], file.part.get("charset"))


@dataclass
class File:
    part: FilePart = field(repr=False)
    name: str
    # The media type is in lower case, and has no parameters such as `charset`.
    media_type: str
    # The file's URL, or None if the content is inline.
    link: str | None
    content: bytes = b""
    is_in_last_message: bool = False
    # The permanent `muster:file:<id>` URL of a stored file. It is set only if the part's own URL was replaced
    # with the file's content or with a signed URL.
    reference: str | None = None

    @classmethod
    def of(cls, part: FilePart, is_in_last_message: bool = False) -> "File":
        url = part["url"]
        name = part.get("name") or ""
        declared = part["media_type"].lower()
        reference = reference_to(part["file_id"]) if isinstance(part.get("file_id"), str) else None
        if url[:5].lower() != "data:":
            is_other_image = _base_media_type(declared) == "image/*" and _OTHER_IMAGE_URL.match(url.lower())
            media_type = _UNKNOWN if is_other_image else _base_media_type(declared)
            return cls(
                part, name, media_type, url, is_in_last_message=is_in_last_message, reference=reference
            )

        header, _, body = url[5:].partition(",")
        header = header.lower()
        content = unquote_to_bytes(body)
        if header.endswith("base64"):
            content = _from_base64(content)

        is_vague = _base_media_type(declared) == _UNKNOWN or "*" in declared
        media_type = _detect_media_type(content, _base_media_type(header if is_vague else declared))
        return cls(part, name, media_type, None, content, is_in_last_message, reference)

    @property
    def base64(self) -> str:
        return base64.b64encode(self.content).decode()

    @property
    def url(self) -> str:
        return self.link or f"data:{self.media_type};base64,{self.base64}"

    @property
    def is_pdf(self) -> bool:
        return self.media_type == _PDF

    @property
    def is_image(self) -> bool:
        return self.media_type == "image/*" or (self.media_type in _SIGNATURES and not self.is_pdf)

    @property
    def is_meant_for_model(self) -> bool:
        """Whether a user expects a model to read the file. Other files are usually meant for a tool."""
        return self.media_type.startswith(("image/", "text/")) or self.media_type in (
            _PDF,
            "application/json",
        )

    def _link_starts_with(self, *schemes: str) -> bool:
        return (self.link or "").lower().startswith(schemes)

    def suits_responses(self) -> bool:
        """Returns whether OpenAI's Responses API accepts the file.

        A linked file is accepted only if its URL is http:// or https://. Other schemes are unsafe. For
        example, a framework would read an s3:// URL with the application's own credentials.
        """
        return (self.is_image or self.is_pdf) and (
            bool(self.content) or self._link_starts_with("http://", "https://")
        )

    def suits_openai(self) -> bool:
        return self.suits_responses() and not (self.is_pdf and self.link)

    def suits_anthropic(self) -> bool:
        return self.suits_responses() and not self._link_starts_with("http://") and not self._is_large_image()

    def suits_frameworks(self) -> bool:
        """Returns whether the file can be passed to a framework, whose model provider is unknown.

        Some file types are not accepted by every provider. Such a file is passed only if it is in the
        conversation's last message. So if the provider rejects the file, one turn fails, but later turns can
        still succeed.
        """
        if not self.is_in_last_message:
            return self.suits_anthropic()
        is_recording = self.media_type.startswith(("audio/", "video/"))
        return self.suits_responses() or (
            is_recording and (bool(self.content) or self._link_starts_with("https://"))
        )

    def _is_large_image(self) -> bool:
        is_png = self.content[12:16] == b"IHDR"
        sides = [int.from_bytes(self.content[start : start + 4], "big") for start in (16, 20) if is_png]
        has_long_side = any(side > _IMAGE_SIDE_PIXELS_MAX for side in sides)
        return self.is_image and (len(self.content) > _IMAGE_BYTES_MAX or has_long_side)

    def as_text(self, bytes_max: int = sys.maxsize, *, decode: Decoder) -> str:
        """Returns a text file's content, or a placeholder for other files."""
        included = self.content if self.is_in_last_message else self.content[:_EARLIER_TEXT_BYTES_MAX]
        if self.is_image or self.is_pdf or len(included) > bytes_max:
            return self.note
        text = decode(self, len(included))
        if not text or _CONTROL_CHARACTER.search(text):
            return self.note
        if len(included) == len(self.content):
            return f"[{self._label}]\n{text}\n[End of file]"
        return f"[{self._label}{self._location}]\n{text}\n{CUT_FILE_NOTE}"

    @property
    def note(self) -> str:
        return f"[{self._label}{self._location}, not shown]"

    @property
    def _label(self) -> str:
        return f"File {self.name} ({self.media_type})" if self.name else f"File ({self.media_type})"

    @property
    def _location(self) -> str:
        """The text " at <URL>" for the file's placeholder, or an empty string. The model can pass that URL to
        a tool.
        """
        address = self.reference or self.link
        return f" at {address}" if address and len(address) <= _URL_CHARS_MAX else ""


def inline_bytes(url: str) -> bytes:
    """Returns the content of a `data:` URL."""
    header, comma, encoded = url.partition(",")
    body = unquote_to_bytes(encoded)
    content = _from_base64(body) if header.lower().endswith("base64") else body
    if not comma or (not content and body.strip(b"\t\n\r =")):
        # Do not reword this message. A handler may pass it to a step or a call, and a replay with different
        # text would not match that record.
        raise InvalidRequest("the file's data: URL is malformed", "invalid_payload")
    return content


def without_files(
    output: Any, decode: Decoder = decode_as_stated, on_left_out: Callable[[], None] | None = None
) -> Any:
    """Replaces the base64 files in a tool's output with text.

    Base64 would only waste tokens, because a model cannot read it. `on_left_out` is called if the text omits
    content that a model was meant to read.
    """
    if isinstance(output, list):
        return [without_files(item, decode, on_left_out) for item in output]
    if isinstance(output, str) and output.startswith("data:"):
        media_type, _, encoded = output[5:].partition(";base64,")
        return _encoded_as_text(encoded, media_type, decode, on_left_out) or output
    if not isinstance(output, dict):
        return output

    declared = next((output[name] for name in _TYPE_FIELDS if isinstance(output.get(name), str)), None)
    cleaned = {name: without_files(value, decode, on_left_out) for name, value in output.items()}
    for name in _CONTENT_FIELDS:
        if declared is not None and isinstance(output.get(name), str):
            cleaned[name] = _encoded_as_text(output[name], declared, decode, on_left_out) or cleaned[name]
    return cleaned


def _encoded_as_text(
    encoded: str, media_type: str, decode: Decoder, on_left_out: Callable[[], None] | None
) -> str | None:
    if not _BASE64.fullmatch(encoded):
        return None
    part: FilePart = {"type": "file", "url": f"data:;base64,{encoded}", "media_type": media_type}
    # The server states no charset for a tool's output, so the tool's own declaration counts.
    if declared := _CHARSET.search(media_type.lower()):
        part["charset"] = declared[1]
    file = File.of(part)
    text = file.as_text(decode=decode)

    is_left_out = text == file.note and file.is_meant_for_model
    if on_left_out and (is_left_out or text.endswith(CUT_FILE_NOTE)):
        on_left_out()
    return text


def _base_media_type(media_type: str) -> str:
    essence = media_type.partition(";")[0].strip(" ")
    return "image/jpeg" if essence == "image/jpg" else essence or _UNKNOWN


def _detect_media_type(content: bytes, declared: str) -> str:
    for media_type, signature in _SIGNATURES.items():
        if re.match(signature, content):
            return media_type
    is_misnamed = declared in _SIGNATURES and _OTHER_SIGNATURE.match(content)
    return _UNKNOWN if is_misnamed or declared == "image/*" else declared


def _from_base64(encoded: bytes) -> bytes:
    """Decodes base64, allowing line breaks, the URL-safe alphabet and missing padding. Invalid input gives no bytes."""
    digits = encoded.translate(bytes.maketrans(b"-_", b"+/"), b"\t\n\r =")
    try:
        return base64.b64decode(digits + b"=" * (-len(digits) % 4), validate=True)
    except ValueError:
        return b""


pin_class_paths(__name__, "muster_agents._files")
