"""Keeps the content of stored files out of a framework's messages where those are stored, and puts it back.

A stored message has a note in place of each file, and the state lists the files. A note stays if its file was deleted
or is beyond the history's budget, and a library that does not know the list still reads valid messages.
"""

import copy
import math
from collections.abc import Callable
from typing import Any, TypedDict, TypeVar, cast

from .._attempt.attempt import Attempt
from .._messages.files import File
from .._operations.task_files import transfers_of
from .._rest.attachments import FILES_MAX, Attachments
from .._shared.file_values import reference_to
from .._shared.parts import FilePart

T = TypeVar("T")


class KeptState(TypedDict, total=False):
    """The fields that every framework keeps for the next turn."""

    upto: str  # The turn that kept the state.
    files: list[FilePart]  # The stored files whose notes are in the messages.


class KeptFiles:
    """`as_file` and `as_text` give the framework's items for the content of a user's message."""

    def __init__(
        self, attempt: Attempt, as_file: Callable[[File], Any], as_text: Callable[[str], Any]
    ) -> None:
        # For the new turns. They are read first, since the budget goes to the newest files.
        self.attachments = Attachments(transfers_of(attempt))
        # For the next state, oldest first.
        self.references: list[FilePart] = []
        self._as_file, self._as_text = as_file, as_text
        # For each file that is loaded: its item, its note's item, and how often it may be restored.
        self._forms: list[tuple[Any, Any, float]] = []

    async def load(self, state: KeptState, *, restores_new: bool = False) -> None:
        """`restores_new`: the messages for `restored` have those of the new turns too."""
        new = [part for part in self.attachments.loaded if File.of(part, True).suits_frameworks()]
        earlier = copy.deepcopy(state.get("files", []))
        self.references = [*state.get("files", []), *map(_reference_of, new)][-FILES_MAX:]
        await self.attachments.load(earlier)
        restored = [_reference_of(it) for it in [*earlier, *(new if restores_new else [])] if "file_id" in it]
        for part in {str(_reference_of(it)): it for it in [*earlier, *new] if "file_id" in it}.values():
            reference = _reference_of(part)
            # Of a file that was sent again and again, only the last times may be within the budget.
            times = restored.count(reference) if reference in earlier else math.inf
            note = File.of(reference).note.removesuffix("not shown]") + "no longer shown]"
            self._forms.append((self._as_file(File.of(part)), self._as_text(note), times))

    def field(self) -> KeptState:
        """What `load` needs in the next turn's state."""
        return {"files": self.references} if self.references else {}

    def stripped(self, value: T) -> T:
        def strip(item: Any) -> Any:
            return next((note for file, note, _ in self._forms if _is_same(item, file)), item)

        return cast(T, _with_items(value, strip)) if self._forms else value

    def restored(self, value: T) -> T:
        left = [times for _, _, times in self._forms]

        def restore(item: Any) -> Any:
            for place, (file, note, _) in enumerate(self._forms):
                if left[place] and _is_same(item, note):
                    left[place] -= 1
                    return copy.deepcopy(file)
            return item

        return cast(T, _with_items(value, restore)) if self._forms else value


def _reference_of(part: FilePart) -> FilePart:
    url = reference_to(part["file_id"])
    return {"type": "file", "url": url, "name": part.get("name", ""), "media_type": part["media_type"]}


def _is_same(item: Any, form: Any) -> bool:
    return type(item) is type(form) and bool(item == form)


def _with_items(value: Any, change: Callable[[Any], Any]) -> Any:
    """Changes the items of all lists, last first. It copies only what has changed."""
    if isinstance(value, list | tuple):
        items = [_with_items(it, change) if (new := change(it)) is it else new for it in reversed(value)][
            ::-1
        ]
        if all(new is old for new, old in zip(items, value, strict=True)):
            return value
        return getattr(type(value), "_make", type(value))(items)
    if isinstance(value, dict):
        fields = value
    else:
        # A message, or a part of one.
        attributes = {} if isinstance(value, type) else getattr(value, "__dict__", {})
        fields = {name: attributes[name] for name in ("parts", "content") if name in attributes}
    changed = {name: new for name, old in fields.items() if (new := _with_items(old, change)) is not old}
    if changed:
        value = copy.copy(value)
        (value if isinstance(value, dict) else vars(value)).update(changed)
    return value
