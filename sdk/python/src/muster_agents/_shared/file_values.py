"""Builds and finds the JSON objects that describe files in messages and task inputs.

A file that the server stores is identified by a permanent URL, `muster:file:<id>`, which is called its
*reference*. This module does no I/O.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from .media_types import UNKNOWN_TYPE

try:
    # Before Python 3.12, Pydantic only accepts this version of TypedDict in a model's field.
    from typing_extensions import TypedDict
except ImportError:
    from typing import TypedDict

_UUID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_REFERENCE = re.compile(f"muster:file:({_UUID})")
_ID = re.compile(f"({_UUID})")
_SIGNED_URL = re.compile(
    rf'https?://[^\s"?]{{1,512}}?/api/v1/files/({_UUID})/content\?expires=[\w.:%-]+&signature=[\w%=-]+',
    re.ASCII,
)


class _Described(TypedDict):
    type: Literal["file"]
    url: str
    name: str
    media_type: str


class TaskFile(_Described, total=False):
    """A file in the input of a task. Files that were sent as external URLs or as small `data:` URLs have no `id`."""

    id: str
    size: int


class StoredFile(_Described):
    """An uploaded file.

    Its `url` has the form `muster:file:<id>`. To write the file to a task's stream, pass this whole object to
    `task.part`.
    """

    id: str
    size: int


FileLike = str | Mapping[str, Any]
"""Identifies a file. You can pass a file object, a `file` part, a file URL or a file id."""
Files = Sequence[Mapping[str, Any]]
"""A list of files from `upload` or `task.files`. Any dict with a `url` and a `media_type` is also accepted."""


def reference_to(id: str) -> str:
    return f"muster:file:{id}"


def referenced_id(url: object) -> str | None:
    match = _REFERENCE.fullmatch(url) if isinstance(url, str) else None
    return match[1] if match else None


def file_url_of(file: FileLike) -> str:
    url = file.get("url") if isinstance(file, Mapping) else file
    if not isinstance(url, str):
        raise TypeError('a file must be a URL string, or a dict with a "url" key')
    return url


def stored_file_id(file: FileLike) -> str | None:
    """Returns the id of a stored file, or None if Muster does not store the file."""
    url = file_url_of(file)
    possible_id = file if isinstance(file, str) else str(file.get("file_id"))
    match = _REFERENCE.fullmatch(url) or _ID.fullmatch(possible_id) or _SIGNED_URL.fullmatch(url)
    return match[1] if match else None


def without_signatures(text: str) -> str:
    """Replaces signed download URLs, which differ in each replay, with references to their files."""
    return _SIGNED_URL.sub(reference_to(r"\1"), text) if "?expires=" in text else text


def identity_of(input: Any, files: Files | None) -> Any:
    """Returns the value by which a replay recognises a child task.

    The value includes the files, because two children may have the same input and different files.
    """
    return [input, [file_url_of(file) for file in files]] if files else input


def to_file_part(file: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a file into a stream part. The file's `id` is dropped, because parts with the same `id` are merged."""
    if not isinstance(file, Mapping):
        raise TypeError("`files` must be a list of file dicts, such as the results of upload()")
    fields = {name: value for name, value in file.items() if name != "id"}
    return {"media_type": UNKNOWN_TYPE, **fields, "type": "file", "url": file_url_of(file)}


def files_of(input: Any) -> list[TaskFile]:
    """Returns the files in a task's input.

    If the input is a chat message with its context, the files in the context are left out.
    """
    match input:
        case {"text": str(), "message": {"parts": list(parts)}}:
            return _files_in(parts)
    return _files_in(input)


def _files_in(value: Any) -> list[TaskFile]:
    """Returns the file references and `file` parts anywhere in a value."""
    if isinstance(value, list):
        return [file for item in value for file in _files_in(item)]
    if not isinstance(value, dict):
        return []

    url = value.get("url")
    name = value.get("name")
    media_type = value.get("media_type")
    if not isinstance(url, str) or not (value.get("type") == "file" or referenced_id(url)):
        return _files_in(list(value.values()))

    file: TaskFile = {
        "type": "file",
        "url": url,
        "name": name if isinstance(name, str) else "",
        "media_type": media_type if isinstance(media_type, str) else UNKNOWN_TYPE,
    }
    if id := stored_file_id(value):
        file["id"] = id
        file["url"] = reference_to(id)

    if isinstance(value.get("size"), int):
        file["size"] = value["size"]
    return [file]
