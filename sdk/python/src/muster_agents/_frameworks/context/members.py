"""Decides which objects in a context are tracked, and reads and writes their members.

*Data* means dicts, lists, sets, tuples, and the public fields of dataclasses and models. The attributes of the
application's own objects are tracked too. A library's objects are not, because they hold connections and
other internals. The exception is a container, such as a NumPy array, which is tracked as a whole.
"""

import copy
import dataclasses
import enum
import functools
import pickle
import sys
import sysconfig
import threading
import traceback
import types
import weakref
from collections import UserDict, UserList, deque
from contextlib import suppress
from typing import Any

from ..._shared.encoding import is_model
from .opaque import READ_BYTES_MAX, STATE, is_opaque_class, state_of, write_state

Members = dict[Any, Any]

MISSING: Any = object()
"""The value of a member that does not exist."""
CONTENT: Any = object()
"""The key of the only member of a list or set. That member is a copy of all its items."""
CELL_VALUE = "cell_contents"
"""The key of the only member of a cell, in which Python keeps a variable that several functions use."""

_SEQUENCES = (list, deque)
_COLLECTIONS = (dict, tuple, set, *_SEQUENCES)
_LIBRARY_FOLDERS = ("site-packages", "dist-packages")
_OWN_PACKAGE = "muster_agents"
_GENERIC_CLASSES = (types.SimpleNamespace, UserDict, UserList)
_MODEL_STATE_SECTIONS = ("__dict__", "__pydantic_extra__", "__pydantic_private__")

# For each object's `id()`, the token of the only attempt that has seen the object, or None if several have.
_viewers: dict[int, object | None] = {}
# Lists and dicts cannot be weakly referenced, so `_viewers` cannot hold them. Those that a call has changed
# are kept here with their attempt's token, until nothing else refers to them.
_changed_collections: dict[int, tuple[Any, object]] = {}
_CHANGED_COLLECTIONS_MAX = 1024
_viewers_lock = threading.Lock()


class Inspector:
    """Reads the objects in the contexts of one attempt."""

    def __init__(self) -> None:
        self._token = object()
        self._data_objects: dict[int, Any] = {}
        _forget_unused_collections()

        # An application may be installed beside its libraries. Its package is then known only by the fact
        # that it has called the adapter.
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
        packages = {module.partition(".")[0] for module in modules}
        self._calling_packages = packages - sys.stdlib_module_names - {_OWN_PACKAGE}

    def treat_as_data(self, value: Any) -> None:
        """Tracks an object's public attributes, whatever its class is."""
        if hasattr(value, "__dict__"):
            self._data_objects[id(value)] = value

    def is_data(self, value: Any) -> bool:
        return _is_data(value) or id(value) in self._data_objects

    def note_change(self, owner: Any) -> None:
        if isinstance(owner, list | dict | bytearray | types.SimpleNamespace):
            with _viewers_lock:
                _changed_collections.setdefault(id(owner), (owner, self._token))
                if len(_changed_collections) > _CHANGED_COLLECTIONS_MAX:
                    del _changed_collections[next(iter(_changed_collections))]

    def is_shared(self, value: Any) -> bool:
        """Returns whether another attempt has seen the object, which therefore outlives a replay."""
        with _viewers_lock:
            if changed := _changed_collections.get(id(value)):
                return changed[1] is not self._token
            if id(value) not in _viewers:
                try:
                    weakref.finalize(value, _viewers.pop, id(value), None)
                except TypeError:
                    return False
                _viewers[id(value)] = self._token
            elif _viewers[id(value)] is not self._token:
                _viewers[id(value)] = None
            return _viewers[id(value)] is None

    def is_application_class(self, cls: type) -> bool:
        if issubclass(cls, (type, enum.Enum, BaseException)):
            return False
        return cls in _GENERIC_CLASSES or self.is_application_module(cls.__module__)

    def is_application_module(self, name: str) -> bool:
        package = name.partition(".")[0]
        return package in self._calling_packages or not _is_library(package)

    def is_tracked(self, value: Any) -> bool:
        return isinstance(value, _COLLECTIONS) or self.members(value, bytes_max=0) is not None

    def members(self, value: Any, bytes_max: int = READ_BYTES_MAX) -> Members | None:
        """Returns a copy of a value's members, or None if the value is not tracked."""
        if value is None or isinstance(value, str | int | float):
            return None
        if isinstance(value, _COLLECTIONS):
            return data_members(value)
        if isinstance(value, types.CellType):
            return _cell_members(value)
        cls: type = type(value)
        if self.is_application_class(cls) and not self.is_shared(value):
            return attributes_of(value)
        if self.is_data(value):
            return _public_attributes(value)
        if is_opaque_class(cls) and not self.is_shared(value):
            return None if (state := state_of(value, bytes_max)) is None else {STATE: state}
        return None


def _forget_unused_collections() -> None:
    with _viewers_lock:
        for key, entry in list(_changed_collections.items()):
            # The two references are those of the entry and of the argument.
            if sys.getrefcount(entry[0]) <= 2:
                del _changed_collections[key]


@functools.cache
def _is_library(package: str) -> bool:
    if package == _OWN_PACKAGE:
        return True
    if package == "__main__":
        return False

    file = getattr(sys.modules.get(package), "__file__", None)
    if package in sys.stdlib_module_names:
        return not file or file.startswith((sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib")))
    # A namespace package has folders instead of a file.
    locations = [file] if file else getattr(sys.modules.get(package), "__path__", ())
    return any(folder in location for location in locations for folder in _LIBRARY_FOLDERS)


def length_of(value: Any) -> int:
    """Returns the number of items in a collection without copying them, and 0 for any other value."""
    return len(value) if isinstance(value, _COLLECTIONS) else 0


def data_members(value: Any) -> Members | None:
    """Returns the members of data, or None for any other value."""
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, _SEQUENCES):
        return {CONTENT: list(value)}
    if isinstance(value, set):
        return {CONTENT: set(value)}
    if isinstance(value, tuple):
        return dict(enumerate(value))
    return _public_attributes(value) if _is_data(value) else None


def _cell_members(cell: types.CellType) -> Members:
    try:
        return {CELL_VALUE: cell.cell_contents}
    except ValueError:
        return {}


def _is_data(value: Any) -> bool:
    cls = type(value)
    return isinstance(value, _COLLECTIONS) or dataclasses.is_dataclass(cls) or is_model(cls)


def _public_attributes(value: Any) -> Members:
    return {name: item for name, item in _all_attributes(value).items() if not is_private(name)}


def has_attribute(owner: Any, name: Any) -> bool:
    return not isinstance(owner, _COLLECTIONS) and name in _all_attributes(owner)


def is_private(name: Any) -> bool:
    return isinstance(name, str) and name.startswith("_")


def attributes_of(value: Any) -> Members:
    """Returns an object's attributes, except for those that its own `__getstate__` leaves out."""
    attributes = _all_attributes(value)
    get_state = getattr(type(value), "__getstate__", None)
    if get_state is getattr(object, "__getstate__", None):
        return attributes
    if is_model(type(value)):
        return _pickled_attributes_of_model(value, attributes)

    try:
        state = value.__getstate__()
    except (TypeError, pickle.PicklingError):
        return {}
    if isinstance(state, dict):
        return {name: item for name, item in attributes.items() if name in state}
    return attributes if state else {}


def _pickled_attributes_of_model(model: Any, attributes: Members) -> Members:
    if type(model).__getstate__.__module__.partition(".")[0] == "pydantic":
        return attributes

    try:
        # Pydantic's state has the model's own `__dict__`, from which the method may delete an attribute.
        state = copy.copy(model).__getstate__()
    except (TypeError, pickle.PicklingError):
        return attributes
    if not isinstance(state, dict):
        return attributes

    names = set(state).union(*(state.get(section) or () for section in _MODEL_STATE_SECTIONS))
    return {name: item for name, item in attributes.items() if name in names}


def _all_attributes(value: Any) -> Members:
    attributes = dict(getattr(value, "__dict__", {}))
    if is_model(type(value)):
        return attributes | (value.model_extra or {}) | (getattr(value, "__pydantic_private__", None) or {})

    for name in _slot_names(type(value)):
        with suppress(AttributeError):
            attributes[name] = object.__getattribute__(value, name)
    return attributes


def _slot_names(cls: type) -> list[str]:
    with_slots = (base for base in cls.__mro__ if "__slots__" in vars(base))
    descriptors = (item for base in with_slots for item in vars(base).values())
    return [item.__name__ for item in descriptors if isinstance(item, types.MemberDescriptorType)]


def children_in(members: Members) -> Members:
    """Returns the values that a path can lead to. For a list, the keys are the indexes."""
    if CONTENT not in members:
        return members
    content = members[CONTENT]
    return dict(enumerate(content)) if isinstance(content, list) else {}


def is_computed(owner: Any, name: Any) -> bool:
    """Returns whether the owner's class fills an attribute on demand, as `cached_property` and ORMs do."""
    if not isinstance(name, str) or isinstance(owner, dict):
        return False
    descriptor = next((vars(base)[name] for base in type(owner).__mro__ if name in vars(base)), None)
    return hasattr(type(descriptor), "__get__") and not isinstance(descriptor, types.MemberDescriptorType)


def is_resource(value: Any) -> bool:
    """Returns whether a value holds something that only exists in this process, such as a connection."""
    if type(value).__module__.partition(".")[0] in ("asyncio", "_asyncio"):
        return True
    try:
        pickle.dumps(value)
    except Exception as error:
        # Python raises other errors for values that merely have no importable name, such as a lambda.
        return isinstance(error, TypeError)
    return False


def write_member(owner: Any, key: Any, value: Any) -> None:
    if key is CONTENT:
        owner.clear()
        if isinstance(owner, set):
            owner.update(value)
        else:
            owner.extend(value)
    elif key == STATE:
        write_state(owner, value)
    elif isinstance(owner, dict):
        if value is MISSING:
            owner.pop(key, None)
        else:
            owner[key] = value
    elif value is MISSING:
        with suppress(AttributeError):
            delattr(owner, key)
    elif is_model(type(owner)):
        setattr(owner, key, value)
    else:
        # The class's own `__setattr__` is bypassed, because it may have effects that a replay must not repeat.
        object.__setattr__(owner, key, value)
