"""Keeps file contents out of the messages that a framework saves between the turns of a conversation.

Before the messages are saved, each file is replaced with a placeholder text. The saved state lists the files'
permanent URLs (*references*) separately. The next turn loads those files, and puts them back into the
messages. A placeholder stays if its file was deleted or does not fit within the history's size limit.
"""

import copy
import math
from collections.abc import Callable
from typing import Any, NamedTuple, TypedDict, TypeVar, cast

from .._attempt.attempt import Attempt
from .._messages.files import File
from .._operations.task_files import attachments_of
from .._rest.attachments import FILES_MAX
from .._shared.file_values import reference_to
from .._shared.parts import FilePart

T = TypeVar("T")


class SavedState(TypedDict, total=False):
    """The fields that every framework saves for the next turn."""

    upto: str  # The id of the turn that saved the state.
    files: list[FilePart]  # The stored files whose placeholders are in the messages.


class _LoadedFile(NamedTuple):
    # Two content items in the framework's own format. `item` contains the file, and `placeholder` contains
    # the text that replaces the file in saved messages.
    item: Any
    placeholder: Any
    # How many occurrences of the placeholder may be replaced with the file.
    restores_max: float


class StateFiles:
    """Replaces files with their placeholders, and back.

    A user message holds its content as items in the framework's own format. `as_file` builds such an item for
    a file, and `as_text` builds one for a placeholder.
    """

    def __init__(
        self, attempt: Attempt, as_file: Callable[[File], Any], as_text: Callable[[str], Any]
    ) -> None:
        # Loads file contents, up to a total size limit. The new turns' files are loaded before the saved
        # ones, so the newest files are the most likely to fit.
        self.attachments = attachments_of(attempt)
        # The file references for the next saved state, oldest first.
        self.references: list[FilePart] = []
        self._attempt = attempt
        self._as_file = as_file
        self._as_text = as_text
        self._loaded_files: list[_LoadedFile] = []
        self._unloaded_placeholders: list[Any] = []

    async def load(self, state: SavedState, *, restores_new: bool = False) -> None:
        """Loads the files that a saved state lists, so that `restored` can replace their placeholders.

        By default, `restored` expects only the messages from the saved state. Set `restores_new` if you will
        also pass it the messages of newer turns.
        """
        new = [part for part in self.attachments.loaded if File.of(part, True).suits_frameworks()]
        earlier = copy.deepcopy(state.get("files", []))
        self.references = [*state.get("files", []), *map(_reference_of, new)][-FILES_MAX:]
        await self.attachments.load(earlier)

        # Only the parts whose content was loaded have a `file_id`.
        self._unloaded_placeholders = [self._placeholder(part) for part in earlier if "file_id" not in part]
        restorable = [*earlier, *new] if restores_new else earlier
        restored = [_reference_of(part) for part in restorable if "file_id" in part]
        distinct = {str(_reference_of(part)): part for part in [*earlier, *new] if "file_id" in part}

        for part in distinct.values():
            reference = _reference_of(part)
            # A file may appear many times in the conversation, and each occurrence counts towards the size
            # limit. Restore only as many occurrences as were loaded.
            restores_max = restored.count(reference) if reference in earlier else math.inf
            self._loaded_files.append(
                _LoadedFile(self._as_file(File.of(part)), self._placeholder(reference), restores_max)
            )

    def _placeholder(self, reference: FilePart) -> Any:
        return self._as_text(File.of(reference).note.removesuffix("not shown]") + "no longer shown]")

    def state_fields(self) -> SavedState:
        """Returns the fields that `load` needs in the next turn's state."""
        return {"files": self.references} if self.references else {}

    def stripped(self, value: T) -> T:
        """Returns the value with a placeholder for each loaded file."""

        def strip(item: Any) -> Any:
            return next((file.placeholder for file in self._loaded_files if _is_same(item, file.item)), item)

        return cast(T, _replace_items(value, strip)) if self._loaded_files else value

    def restored(self, value: T) -> T:
        """Returns the value with the loaded files instead of their placeholders."""
        restores_left = [file.restores_max for file in self._loaded_files]

        def restore(item: Any) -> Any:
            for index, file in enumerate(self._loaded_files):
                if restores_left[index] and _is_same(item, file.placeholder):
                    restores_left[index] -= 1
                    return copy.deepcopy(file.item)

            if any(_is_same(item, placeholder) for placeholder in self._unloaded_placeholders):
                self._attempt.warn("history_shortened")
            return item

        has_files = self._loaded_files or self._unloaded_placeholders
        return cast(T, _replace_items(value, restore)) if has_files else value


def _reference_of(part: FilePart) -> FilePart:
    url = reference_to(part["file_id"])
    return {"type": "file", "url": url, "name": part.get("name", ""), "media_type": part["media_type"]}


def _is_same(item: Any, other: Any) -> bool:
    return type(item) is type(other) and bool(item == other)


def _replace_items(value: Any, change: Callable[[Any], Any]) -> Any:
    """Applies `change` to the items of all nested lists, last item first. Only changed containers are copied."""
    if isinstance(value, list | tuple):
        items = []
        for item in reversed(value):
            replacement = change(item)
            items.append(_replace_items(item, change) if replacement is item else replacement)
        items.reverse()
        if all(new is old for new, old in zip(items, value, strict=True)):
            return value
        return getattr(type(value), "_make", type(value))(items)

    if isinstance(value, dict):
        fields = value
    else:
        # The value may be a framework's message, or a part of one.
        attributes = {} if isinstance(value, type) else getattr(value, "__dict__", {})
        fields = {name: attributes[name] for name in ("parts", "content") if name in attributes}

    changed = {}
    for name, old in fields.items():
        new = _replace_items(old, change)
        if new is not old:
            changed[name] = new

    if changed:
        value = copy.copy(value)
        target = value if isinstance(value, dict) else vars(value)
        target.update(changed)
    return value
