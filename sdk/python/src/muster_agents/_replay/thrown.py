"""Stores a step's exception in its record, so that a replay can raise a copy. This module does no I/O.

The record comes from the server, so restoring must not run code that the record names. Nothing is imported,
and no `__new__`, `__init__`, setter or validator that is written in Python runs. Only classes that are already
loaded are used, and their fields are set directly.

Credentials, connections and anything beyond the size limits are left out. The copy is then *inexact*.
A branch that only changes the handler's result leaves no trace in the records, so the copy itself watches its
*gaps*. Reading one stops the replay, by an error or through `on_gap`.

A stored value is a JSON scalar, a list, or an object whose `$` field says how to read the other fields.
"""

import builtins
import enum
import inspect
import io
import json
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from types import BuiltinFunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any, NamedTuple, NoReturn, cast

from .._shared.encoding import SCALARS
from .._shared.errors import Fatal, ReplayDiverged, as_doubtful_copy, make_fatal, printable
from .._shared.values import Object
from . import http_copies
from .http_copies import PartialObject, is_secret_name
from .results import decode_result, encode_result

_DEPTH_MAX = 16
_VALUES_MAX = 1_000
_CHARS_MAX = 64 * 1024
_CLOSURE_DEPTH_MAX = 3
_OMITTED: Object = {"$": "omitted"}
_GROUP: Any = getattr(builtins, "BaseExceptionGroup", ())
_SEQUENCES: dict[str, Any] = {"tuple": tuple, "set": set, "frozenset": frozenset}
# The built-in types whose whole content this module can read and set.
_PLAIN_BASES = (object, dict, list, tuple, SimpleNamespace)
# An object with one of these methods is a client, a file or a lock.
_RESOURCE_METHODS = ("close", "aclose", "__del__", "__enter__", "__aenter__")


class Copy(NamedTuple):
    error: Exception
    is_exact: bool


class OmittedValueUsed(ReplayDiverged):
    """The handler depends on a value that the copy of an exception lacks."""


class Omitted:
    """Stands in the copy of an exception for a value that was not stored.

    Testing the value fails the task, because the test might have chosen another branch for the real value.
    """

    def __init__(self, error_name: str, cls: type | None, on_gap: Callable[[], None]) -> None:
        self._error_name = error_name
        self._class = cls
        self._on_gap = on_gap

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Gives `isinstance` the same result as for the real value."""
        if not self._class:
            self._on_gap()
        return self._class or type(self)

    def __repr__(self) -> str:
        return "<not stored>"

    def __str__(self) -> str:
        # A logger would swallow an exception.
        self._on_gap()
        return repr(self)

    def _fail(self, *_: object, **__: object) -> NoReturn:
        self._on_gap()
        raise OmittedValueUsed(
            f"a replay raised a copy of {self._error_name}, and the handler used a value that the copy lacks, "
            "such as a credential or a connection. Catch the error inside the step, and return what the "
            "handler needs"
        )

    def __getattr__(self, name: str) -> NoReturn:
        # Libraries probe for special attributes when they print or copy a value.
        if name.startswith("_"):
            raise AttributeError(name)
        self._fail()

    __bool__ = __eq__ = __contains__ = __getitem__ = __len__ = _fail
    __lt__ = __le__ = __gt__ = __ge__ = __int__ = __float__ = _fail
    # The library serializes a value that has this method by calling it.
    model_dump = _fail
    __hash__ = object.__hash__


class OmittedFunction(Omitted):
    """Also gives `callable` the same result as for the real value."""

    __call__ = Omitted._fail


def _class_path(cls: type) -> list[str]:
    return [cls.__module__, cls.__qualname__]


def _native_base(cls: type) -> Any:
    """Returns the nearest base class whose `__new__` is not written in Python."""
    return next(base for base in cls.__mro__ if isinstance(vars(base).get("__new__"), BuiltinFunctionType))


def _slots(cls: type) -> dict[str, MemberDescriptorType]:
    """Returns the fields of `__slots__`, and those of built-in exceptions, such as `errno`."""
    return {
        name: member
        for base in reversed(cls.__mro__)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType) and name not in ("__dict__", "__weakref__")
    }


def _fields_of(value: object) -> Object:
    fields: Object = {}
    for name, slot in _slots(type(value)).items():
        with suppress(AttributeError):
            item = slot.__get__(value)
            # A built-in exception reports an unset field as None, and would print the field if it were set.
            if item is not None or slot.__objclass__.__module__ != "builtins":
                fields[name] = item
    with suppress(AttributeError):
        fields |= object.__getattribute__(value, "__dict__")
    if isinstance(value, AttributeError):
        fields.pop("obj", None)
    return fields


def _is_error(value: object) -> bool:
    """`isinstance` would also be true for an `Omitted` that stands for an exception."""
    return issubclass(type(value), BaseException)


def _ignore_gap() -> None:
    pass


def _is_validation_error(cls: type) -> bool:
    return cls is getattr(sys.modules.get("pydantic_core"), "ValidationError", None)


class _Writer:
    def __init__(self) -> None:
        self.is_exact = True
        self._values_left = _VALUES_MAX
        self._chars_left = _CHARS_MAX
        # The ids of the values that enclose the current one.
        self._enclosing: list[int] = []

    def write(self, value: Any, name: object = None) -> Any:
        """Returns the stored form of a value. `name` is the field or key under which the value was found."""
        self._values_left -= 1
        if value is None or type(value) is bool:
            return value
        if issubclass(type(value), Omitted):
            return self._omit(value._class)
        is_too_large = self._values_left < 0 or len(self._enclosing) > _DEPTH_MAX
        if is_too_large or id(value) in self._enclosing or is_secret_name(name):
            return self._omit(type(value))

        self._enclosing.append(id(value))
        try:
            return self._write_by_type(value, name.lower() if isinstance(name, str) else "")
        except Exception:
            # The application's properties and iterators may raise any exception.
            return self._omit(type(value))
        finally:
            self._enclosing.pop()

    def _omit(self, cls: type | None) -> Object:
        self.is_exact = False
        # Beyond the limit on values, the names of classes would make the record too large.
        if not cls or self._values_left < 0:
            return _OMITTED
        is_callable = any("__call__" in vars(base) for base in cls.__mro__)
        return {**_OMITTED, "class": _class_path(cls), "callable": is_callable}

    def _counted(self, stored: Any) -> Any:
        size = len(json.dumps(stored))
        if size > self._chars_left:
            return self._omit(str if isinstance(stored, str) else None)
        self._chars_left -= size
        return stored

    def _write_by_type(self, value: Any, name: str) -> Any:
        if isinstance(value, enum.Enum):
            return {"$": "enum", "class": _class_path(type(value)), "name": value.name}
        if isinstance(value, str):
            return self._write_text(str.__str__(value), name)
        if isinstance(value, (int, float, bytes, bytearray, *SCALARS)):
            encoded = encode_result("a field", value)
            return self._counted({"$": "result", **encoded} if encoded["state"] else encoded["result"])
        if isinstance(value, BaseException):
            return self._write_error(value)
        if type(value) is list:
            return self._write_items(value)
        if type(value) in _SEQUENCES.values():
            return {"$": type(value).__name__, "items": self._write_items(value)}
        if type(value) is dict:
            return {"$": "dict", "pairs": self._write_pairs(value.items())}
        if type(value) is io.BytesIO:
            return {"$": "buffer", "bytes": self.write(value.getvalue())}
        return self._write_http(value, name) or self._write_object(value)

    def _write_text(self, text: str, name: str) -> Any:
        if text.startswith(("Bearer ", "Basic ")) and text.count(" ") == 1:
            return self._omit(str)
        if ("url" in name or name == "filename") and "://" in text and http_copies.may_hold_secret(text):
            # An error may print its own URL. A URL inside its data is omitted, so that a use is noticed.
            if len(self._enclosing) > 2:
                return self._omit(str)
            self.is_exact = False
            return self._counted(http_copies.plain_url(text))
        return self._counted(text)

    def _write_items(self, items: Any) -> list[Any]:
        if len(items) > self._values_left:
            raise OverflowError
        # Headers are often kept as pairs of a name and a value.
        if len(items) == 2 and isinstance(items, list | tuple):
            return [self.write(items[0]), self.write(items[1], items[0])]
        return [self.write(item) for item in items]

    def _write_pairs(self, pairs: Any) -> list[Any]:
        if len(pairs) > self._values_left:
            raise OverflowError
        return [[self.write(name), self.write(item, name)] for name, item in list(pairs)]

    def _write_fields(self, fields: Object) -> Object:
        # Codes and statuses come first, so that a large field cannot use up the limits before them.
        in_order = sorted(fields.items(), key=lambda field: not isinstance(field[1], int | str | enum.Enum))
        return {name: self.write(item, name) for name, item in in_order}

    def _write_http(self, value: Any, name: str) -> Any:
        if name.endswith(("headers", "hdrs")) and hasattr(value, "items"):
            stored = {"$": "headers", "pairs": http_copies.store_headers(value)}
        elif http_copies.is_response(value):
            stored = {"$": "response", **http_copies.store_response(value, self._chars_left // 2)}
        elif http_copies.is_request(value):
            stored = {"$": "request", **http_copies.store_request(value)}
        else:
            return None
        self.is_exact = False
        return self._counted(stored)

    def _write_object(self, value: Any) -> Object:
        cls = type(value)
        is_plain = _native_base(cls) in _PLAIN_BASES or isinstance(value, dict)
        if not is_plain or cls is object or any(hasattr(cls, name) for name in _RESOURCE_METHODS):
            return self._omit(cls)

        stored: Object = {"$": "object", "class": _class_path(cls)}
        if isinstance(value, dict):
            stored["pairs"] = self._write_pairs(dict.items(value))
        elif isinstance(value, list | tuple):
            stored["items"] = self._write_items(value)
        return {**stored, "fields": self._write_fields(_fields_of(value))}

    def _write_error(self, error: Any) -> Object:
        classes = [_class_path(base) for base in type(error).__mro__ if issubclass(base, BaseException)]
        fields = _fields_of(error)
        if isinstance(error, _GROUP):
            del fields["message"], fields["exceptions"]
        stored: Object = {"$": "error", "classes": classes, "fields": self._write_fields(fields)}

        if _is_validation_error(type(error)):
            stored["title"] = error.title
            stored["lines"] = self._write_validation_lines(error.errors(include_url=False))
        elif isinstance(error, _GROUP):
            stored["title"] = self.write(error.message)
            stored["members"] = self._write_members(error.exceptions)
        else:
            stored["args"] = [self.write(argument) for argument in self._limited(error.args)]

        if error.__cause__ is not None:
            stored["cause"] = self.write(error.__cause__)
        elif error.__context__ is not None:
            stored["context"] = self.write(error.__context__)
        return stored

    def _write_members(self, errors: Iterable[BaseException]) -> list[Any]:
        members = [self.write(error) for error in self._limited(errors)]
        return [member for member in members if member["$"] == "error"]

    def _write_validation_lines(self, lines: list[Object]) -> list[Object]:
        return [
            {
                "type": line["type"],
                "msg": self.write(line["msg"]),
                "loc": list(line["loc"]),
                "input": self.write(line["input"], next(filter(is_secret_name, line["loc"]), None)),
                "ctx": self.write(line.get("ctx")),
            }
            for line in self._limited(lines)
        ]

    def _limited(self, items: Iterable[Any]) -> Iterator[Any]:
        for item in items:
            if self._values_left <= 0:
                self.is_exact = False
                return
            yield item


def _loaded_class(module: str, name: str) -> type | None:
    """Finds a class by its path. `getattr` is avoided, because a module's `__getattr__` may import others."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = vars(found).get(part) if inspect.ismodule(found) or isinstance(found, type) else None
    return found if isinstance(found, type) else None


def _exception_classes(path: list[str]) -> list[type]:
    """Returns the existing exception classes with this path. A function creates a new one in each call."""
    found: dict[type, None] = {}
    unvisited: list[type] = [BaseException]
    while unvisited:
        subclasses: list[type] = type.__subclasses__(unvisited.pop())
        subclasses = [cls for cls in subclasses if cls not in found]
        found |= dict.fromkeys(subclasses)
        unvisited += subclasses
    return [cls for cls in found if _class_path(cls) == path]


def _classes_in_reach(value: object, depth: int = 0) -> Iterator[type]:
    """Yields the classes that a step's function or argument refers to through its closure."""
    if isinstance(value, type):
        yield value
    elif inspect.isfunction(value) and depth < _CLOSURE_DEPTH_MAX:
        for cell in value.__closure__ or ():
            # A cell is empty until its variable has been assigned.
            with suppress(ValueError):
                yield from _classes_in_reach(cell.cell_contents, depth + 1)


class _Reader:
    def __init__(self, error_name: str, nearby: Iterable[object], on_gap: Callable[[], None]) -> None:
        self.is_exact = True
        self._on_gap = on_gap
        self._error_name = error_name
        self._nearby_classes = [cls for value in nearby for cls in _classes_in_reach(value)]
        self._readers: Mapping[str, Callable[[Object], Any]] = {
            "result": self._read_scalar,
            "enum": self._read_enum,
            "dict": lambda stored: dict(self._read_pairs(stored)),
            "buffer": lambda stored: io.BytesIO(self.read(stored["bytes"])),
            "headers": lambda stored: http_copies.restore_headers(stored["pairs"]),
            "request": lambda stored: http_copies.restore_request(stored, on_gap),
            "response": lambda stored: http_copies.restore_response(
                stored, on_gap, Omitted(error_name, None, on_gap)
            ),
            "object": self._read_object,
            "error": self._read_error,
            **dict.fromkeys(_SEQUENCES, self._read_sequence),
        }

    def read(self, stored: Any) -> Any:
        if isinstance(stored, list):
            return [self.read(item) for item in stored]
        if not isinstance(stored, dict):
            return stored
        try:
            return self._readers[stored["$"]](stored)
        except Exception:
            # The value was left out, or its class has changed since.
            self.is_exact = False
            cls = self._find(stored["class"]) if "class" in stored else None
            stand_in = OmittedFunction if stored.get("callable") else Omitted
            return stand_in(self._error_name, cls, self._on_gap)

    def _find(self, path: list[str]) -> Any:
        nearby = (cls for cls in self._nearby_classes if _class_path(cls) == path)
        return _loaded_class(*path) or next(nearby, None)

    def _read_scalar(self, stored: Object) -> Any:
        # The decoder of results would call the constructor of a class that the record names.
        if '"class"' in json.dumps(stored) or stored["state"].get("as_text"):
            raise TypeError
        return decode_result({"result": stored["result"], "state": stored["state"]})

    def _read_enum(self, stored: Object) -> Any:
        return vars(self._find(stored["class"]))["_member_map_"][stored["name"]]

    def _read_key(self, stored: Any) -> Any:
        """Reads a value that will be hashed. Hashing an object would run its `__hash__`."""
        if isinstance(stored, dict) and stored["$"] == "tuple":
            return tuple(map(self._read_key, stored["items"]))
        if isinstance(stored, dict) and stored["$"] not in ("result", "enum"):
            raise TypeError
        return self.read(stored)

    def _read_sequence(self, stored: Object) -> Any:
        read = self.read if stored["$"] == "tuple" else self._read_key
        return _SEQUENCES[stored["$"]](map(read, stored["items"]))

    def _read_pairs(self, stored: Object) -> list[tuple[Any, Any]]:
        return [(self._read_key(name), self.read(item)) for name, item in stored["pairs"]]

    def _read_object(self, stored: Object) -> Any:
        cls = self._find(stored["class"])
        base = cls and _native_base(cls)
        if base not in _PLAIN_BASES or any(hasattr(cls, name) for name in _RESOURCE_METHODS):
            self.is_exact = False
            if "pairs" in stored:
                return dict(self._read_pairs(stored))
            if "items" in stored:
                return self.read(stored["items"])
            partial = PartialObject(self._on_gap)
            self._set_fields(partial, stored["fields"])
            return partial

        value = tuple.__new__(cls, self.read(stored["items"])) if base is tuple else base.__new__(cls)
        if base is dict:
            # An `OrderedDict` keeps its order outside the dict, so the nearest built-in method must add the items.
            setters = (vars(parent).get("__setitem__") for parent in cls.__mro__)
            set_item: Any = next(filter(inspect.ismethoddescriptor, setters))
            for name, item in self._read_pairs(stored):
                set_item(value, name, item)
        elif base is list:
            list.extend(value, self.read(stored["items"]))
        self._set_fields(value, stored["fields"])
        return value

    def _set_fields(self, value: object, fields: Object) -> None:
        slots = _slots(type(value))
        for name, stored in fields.items():
            try:
                if name in slots:
                    slots[name].__set__(value, self.read(stored))
                else:
                    object.__getattribute__(value, "__dict__")[name] = self.read(stored)
            except (AttributeError, TypeError):
                self.is_exact = False

    def _read_error(self, stored: Object) -> BaseException:
        error = self._new_error(stored)
        if "cause" in stored and _is_error(cause := self.read(stored["cause"])):
            vars(BaseException)["__cause__"].__set__(error, cause)
        if "context" in stored and _is_error(context := self.read(stored["context"])):
            vars(BaseException)["__context__"].__set__(error, context)
        if "args" in stored:
            vars(BaseException)["args"].__set__(error, tuple(self.read(stored["args"])))
        self._set_fields(error, stored["fields"])

        if _class_path(Fatal) in stored["classes"] and isinstance(error, Exception):
            with suppress(TypeError, AttributeError):
                make_fatal(error)
        restored_paths = list(map(_class_path, type(error).__mro__))
        if not all(path in restored_paths for path in stored["classes"]):
            self.is_exact = False
        return error

    def _new_error(self, stored: Object) -> BaseException:
        """Creates an instance of the most specific class that exists in this process."""
        for path in stored["classes"]:
            cls = self._find(path)
            if not cls and (namesakes := _exception_classes(path)):
                cls = namesakes[-1]
                self.is_exact = False
                # The handler may test for another of them, and the copy cannot watch that.
                if len(namesakes) > 1:
                    self._on_gap()
            if cls and issubclass(cls, BaseException):
                with suppress(TypeError, ValueError):
                    return cast(BaseException, self._instantiate(cls, stored))
        self.is_exact = False
        return Exception()

    def _instantiate(self, cls: Any, stored: Object) -> Any:
        if "lines" in stored and _is_validation_error(cls):
            return cls.from_exception_data(stored["title"], list(map(self._read_line, stored["lines"])))
        if "members" in stored and issubclass(cls, _GROUP):
            return _GROUP.__new__(cls, self.read(stored["title"]), self.read(stored["members"]))
        return _native_base(cls).__new__(cls)

    def _read_line(self, stored: Object) -> Object:
        """Returns one entry of a Pydantic `ValidationError`."""
        pydantic = sys.modules["pydantic_core"]
        line = {"type": stored["type"], "loc": tuple(stored["loc"]), "input": self.read(stored["input"])}
        context = self.read(stored["ctx"])
        if type(context) is dict:
            line["ctx"] = context
        with suppress(KeyError, TypeError):
            if pydantic.PydanticKnownError(stored["type"], line.get("ctx")).message() == stored["msg"]:
                return line
        return {**line, "type": pydantic.PydanticCustomError(stored["type"], stored["msg"], line.get("ctx"))}


def store_error(error: Exception) -> str:
    """Returns the value of `state.thrown`."""
    message = printable(error)
    writer = _Writer()
    copy = writer.write(error)
    if (
        "args" in copy
        and not writer.is_exact
        and printable(_Reader(type(error).__name__, [type(error)], _ignore_gap).read(copy)) != message
    ):
        # The message was built from an argument that is not stored.
        copy["args"] = [message]

    return json.dumps(
        {
            "classes": [[base.__module__, base.__name__] for base in type(error).__mro__],
            "message": message,
            "copy": copy,
            "exact": writer.is_exact,
        }
    )


def restore_error(
    thrown: str, nearby: Iterable[object] = (), on_gap: Callable[[], None] = _ignore_gap
) -> Copy:
    """Returns a copy of a stored exception.

    `nearby` has the step's function and arguments. A class that was defined inside the handler is found
    through them.
    """
    stored = json.loads(thrown)
    reader = _Reader(stored["classes"][0][1], nearby, on_gap)
    error = reader.read(stored["copy"])
    if not issubclass(type(error), Exception):
        return Copy(restore_by_class(stored, {}), is_exact=False)
    if not reader.is_exact and not error.args and not _is_validation_error(type(error)):
        vars(BaseException)["args"].__set__(error, (stored["message"],))
    is_exact = reader.is_exact and stored["exact"]
    return Copy(error if is_exact else as_doubtful_copy(error), is_exact)


def restore_by_class(stored: Object, attributes: Object) -> Exception:
    """Rebuilds an exception that has no usable copy, as the most specific of its `classes` that is loaded."""
    for module, name in stored.get("classes", []):
        found = _loaded_class(module, name)
        if found and issubclass(found, Exception):
            with suppress(Exception):
                error: Exception = _native_base(found).__new__(found)
                for attribute, value in attributes.items():
                    object.__setattr__(error, attribute, value)
                if str(error) != stored["message"]:
                    error.args = (stored["message"],)
                return as_doubtful_copy(error)
    return Exception(stored.get("message"))
