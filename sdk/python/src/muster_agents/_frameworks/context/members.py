"""Decides which objects are compared, and reads and writes their members.

A library's objects are not compared, because they hold connections and other internals.
"""

import array
import copy
import dataclasses
import enum
import functools
import io
import pickle
import sys
import sysconfig
import types
import weakref
import zlib
from collections import UserDict, UserList, deque
from contextlib import suppress
from typing import Any

from ..._shared.encoding import is_model

Members = dict[Any, Any]

MISSING: Any = object()
"""The value of a member that does not exist."""
CONTENT: Any = object()
"""The key of the only member of a list or set. That member is a copy of all its items."""
CHECKSUM: Any = object()
"""The key of the only member of a buffer or a data frame."""
CELL_VALUE = "cell_contents"
"""The key of the only member of a cell, in which Python keeps a captured variable."""
COLLECTIONS = (dict, tuple, set, list, deque)

_LIBRARY_FOLDERS = ("site-packages", "dist-packages")
_GENERIC_CLASSES = (types.SimpleNamespace, UserDict, UserList)
_MODEL_STATE_SECTIONS = ("__dict__", "__pydantic_extra__", "__pydantic_private__")
_BUILT_IN_FIELDS: dict[type, list[str]] = {
    types.CellType: [CELL_VALUE],
    types.MethodType: ["__self__", "__func__"],
    types.BuiltinMethodType: ["__self__"],
    functools.partial: ["func", "args", "keywords"],
}
_CHECKSUM_BYTES_MAX = 16 * 1024 * 1024

# For each object's `id()`, the token of the only attempt that has seen the object, or None if several have.
_viewers: dict[int, object | None] = {}


class Inspector:
    """Reads objects for one attempt. `own_packages` count as the application even if they are installed."""

    def __init__(self, own_packages: set[str]) -> None:
        self._token = object()
        self._own_packages = own_packages
        self._data_objects: dict[int, Any] = {}

    def treat_as_data(self, value: Any) -> None:
        """Stores an object's public attributes, whatever its class is."""
        if hasattr(value, "__dict__"):
            self._data_objects[id(value)] = value

    def is_data(self, value: Any) -> bool:
        return _is_data(value) or id(value) in self._data_objects

    def is_shared(self, value: Any) -> bool:
        """Returns whether another attempt has seen the object, which therefore outlives a replay."""
        if id(value) not in _viewers:
            try:
                weakref.finalize(value, _viewers.pop, id(value), None)
            except TypeError:
                return False
        if _viewers.setdefault(id(value), self._token) is not self._token:
            _viewers[id(value)] = None
        return _viewers[id(value)] is None

    def is_own_module(self, name: str) -> bool:
        package = name.partition(".")[0]
        return package in self._own_packages or not _is_library(package)

    def is_own(self, value: Any) -> bool:
        """Returns whether the value is one of the application's functions, or an instance of one of its classes."""
        cls = type(value)
        if issubclass(cls, (type, enum.Enum, BaseException)):
            return False
        return cls in (*_GENERIC_CLASSES, functools.partial) or self.is_own_module(module_of(value))

    def is_variable_compared(self, value: Any) -> bool:
        """A variable may hold a framework's agent or model, whose public fields change as it works."""
        return not _is_data(value) or isinstance(value, COLLECTIONS) or self.is_own(value)

    def members(self, value: Any) -> Members | None:
        """Returns a copy of a value's members, or None if the value is not compared."""
        cls = type(value)
        if value is None or issubclass(cls, str | int | float):
            return None
        if issubclass(cls, COLLECTIONS):
            return data_members(value)
        if cls in (types.CellType, types.MethodType, types.BuiltinMethodType):
            return fields_of(value)
        if self.is_own(value) and not self.is_shared(value):
            return kept_fields_of(value)
        if self.is_data(value):
            return _public_fields_of(value)
        checksum = _checksum_of(value)
        return None if checksum is None or self.is_shared(value) else {CHECKSUM: checksum}


def module_of(value: Any) -> str:
    """Returns the name of the module that defines a function, or another value's class."""
    if type(value) is types.FunctionType:
        # A decorator copies `__module__` from the function that it wraps.
        return str(value.__globals__.get("__name__"))
    return str(type(value).__module__)


@functools.cache
def _is_library(package: str) -> bool:
    if package in ("muster_agents", "__main__"):
        return package == "muster_agents"

    file = getattr(sys.modules.get(package), "__file__", None)
    if package in sys.stdlib_module_names:
        return not file or file.startswith((sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib")))
    # A namespace package has folders instead of a file.
    locations = [file] if file else getattr(sys.modules.get(package), "__path__", ())
    return any(folder in location for location in locations for folder in _LIBRARY_FOLDERS)


def length_of(value: Any) -> int:
    """Returns the number of items in a collection without copying them, and 0 for any other value."""
    return len(value) if issubclass(type(value), COLLECTIONS) else 0


def data_members(value: Any) -> Members | None:
    """Returns the members of data, or None for any other value."""
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list | deque):
        return {CONTENT: list(value)}
    if isinstance(value, set):
        return {CONTENT: set(value)}
    if isinstance(value, tuple):
        return dict(enumerate(value))
    return _public_fields_of(value) if _is_data(value) else None


def _is_data(value: Any) -> bool:
    cls = type(value)
    return issubclass(cls, COLLECTIONS) or dataclasses.is_dataclass(cls) or is_model(cls)


def is_private(name: Any) -> bool:
    return isinstance(name, str) and name.startswith("_")


def _public_fields_of(value: Any) -> Members:
    return {name: item for name, item in kept_fields_of(value).items() if not is_private(name)}


def kept_fields_of(value: Any) -> Members:
    """Returns an object's fields, except for those that its own `__getstate__` leaves out."""
    fields = fields_of(value)
    get_state = getattr(type(value), "__getstate__", None)
    if type(get_state) is not types.FunctionType or module_of(get_state).startswith("pydantic."):
        return fields

    try:
        # Pydantic's state has the model's own `__dict__`, from which the method may delete an attribute.
        state = get_state(copy.copy(value) if is_model(type(value)) else value)
    except Exception:
        # The class refuses to be pickled.
        return fields if is_model(type(value)) else {}
    if not isinstance(state, dict):
        return fields if state else {}

    names = set(state).union(*(state.get(section) or () for section in _MODEL_STATE_SECTIONS))
    return {name: item for name, item in fields.items() if name in names}


def fields_of(value: Any) -> Members:
    """Returns an object's attributes, or what a function has captured, without running the application's code."""
    cls: Any = type(value)
    if cls is types.FunctionType:
        cells = dict(zip(value.__code__.co_freevars, value.__closure__ or (), strict=True))
        defaults = {"__defaults__": value.__defaults__, "__kwdefaults__": value.__kwdefaults__}
        return cells | {name: values for name, values in defaults.items() if values}

    fields: Members = {}
    with suppress(AttributeError):
        fields |= object.__getattribute__(value, "__dict__")
    if is_model(cls):
        return fields | (value.model_extra or {}) | (getattr(value, "__pydantic_private__", None) or {})

    for name in _slot_names(cls):
        # Reading an empty cell raises `ValueError`.
        with suppress(AttributeError, ValueError):
            fields[name] = object.__getattribute__(value, name)
    return fields


@functools.lru_cache(maxsize=1024)
def _slot_names(cls: type) -> list[str]:
    if cls in _BUILT_IN_FIELDS:
        return _BUILT_IN_FIELDS[cls]
    with_slots = (base for base in cls.__mro__ if "__slots__" in vars(base))
    descriptors = (item for base in with_slots for item in vars(base).values())
    return [item.__name__ for item in descriptors if isinstance(item, types.MemberDescriptorType)]


def _checksum_of(value: Any) -> int | None:
    """Returns None unless the value is a buffer, an in-memory file or a data frame that is small enough to read."""
    package = module_of(value).partition(".")[0]
    # An array of objects or a data frame may have items that cannot be pickled, and a file may be closed.
    with suppress(Exception):
        if isinstance(value, io.StringIO | io.BytesIO):
            return hash(value.getvalue())
        if isinstance(value, bytearray | array.array):
            with memoryview(value) as view:
                return zlib.crc32(view) if view.nbytes <= _CHECKSUM_BYTES_MAX else None
        if package in ("numpy", "pandas") and type(value).__name__ in ("ndarray", "Series", "DataFrame"):
            # Reading a data frame may merge the blocks that hold its columns, which would change its pickle.
            content = [value.index, *value.items()] if type(value).__name__ == "DataFrame" else value
            return zlib.crc32(pickle.dumps(content)) if value.size * 8 <= _CHECKSUM_BYTES_MAX else None
    return None


def children_in(members: Members) -> Members:
    """Returns the values that a path can lead to. For a list, the keys are the indexes."""
    if CONTENT not in members:
        return members
    content = members[CONTENT]
    return dict(enumerate(content)) if isinstance(content, list) else {}


def is_computed(owner: Any, name: Any) -> bool:
    """Returns whether the owner's class fills an attribute on demand, as `cached_property` and ORMs do."""
    if not isinstance(name, str) or isinstance(owner, dict | types.CellType):
        return False
    descriptor = next((vars(base)[name] for base in type(owner).__mro__ if name in vars(base)), None)
    return hasattr(type(descriptor), "__get__") and not isinstance(descriptor, types.MemberDescriptorType)


def is_resource(value: Any) -> bool:
    """Returns whether a value holds something that only exists in this process, such as a connection."""
    if module_of(value).partition(".")[0] in ("asyncio", "_asyncio"):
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
