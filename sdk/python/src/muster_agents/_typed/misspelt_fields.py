"""Finds the fields inside a typed input that the client has probably misspelt.

A nested object often comes from another system, and has many fields that the type does not need. An unknown
field therefore counts only if its name resembles that of an absent one.
"""

import copy
from typing import Any

from .._shared.values import Object
from .codecs import Codec
from .shapes import FieldPath, ShapeMismatch

# Shorter names, such as `x` and `y`, resemble each other without being misspelt.
_NAME_CHARS_MIN = 4
# Each check copies and validates the whole input, and the client decides how many candidates there are.
_CANDIDATES_MAX = 10
_MARKER = "muster-field-marker"


def has_optional_fields(schema: Any) -> bool:
    """Returns whether a JSON Schema has an optional field at any depth."""
    if isinstance(schema, list):
        return any(has_optional_fields(item) for item in schema)
    if not isinstance(schema, dict):
        return False

    properties = schema.get("properties")
    if isinstance(properties, dict) and any(name not in schema.get("required", ()) for name in properties):
        return True
    return any(has_optional_fields(item) for item in schema.values())


def misspelt_fields(codec: Codec, sent: Any) -> dict[str, str]:
    """Maps the path of each misspelt field below the top level, such as `items[].euro`, to the path that was meant."""
    candidates: dict[str, tuple[str, FieldPath]] = {}

    def visit(unresolved: Any, value: Any, path: str, keys: FieldPath) -> None:
        if not isinstance(value, dict | list):
            return
        schema = _resolved(codec.schema, unresolved, value)

        if isinstance(value, list):
            leading = dict(enumerate(schema.get("prefixItems", ())))
            for index, item in enumerate(value):
                visit(leading.get(index, schema.get("items")), item, f"{path}[]", (*keys, index))
            return

        properties = schema.get("properties", {})
        absent = [name for name in properties if name not in value] if path else []
        for name, item in value.items():
            if name in properties:
                visit(properties[name], item, f"{path}.{name}" if path else name, (*keys, name))
            elif schema.get("additionalProperties"):
                visit(schema["additionalProperties"], item, f"{path}[]", (*keys, name))
            elif meant := next((other for other in absent if _are_similar(name, other)), None):
                candidates[f"{path}.{name}"] = (f"{path}.{meant}", (*keys, name))

    visit(codec.schema, sent, "", ())

    # Every attempt must report the fields in the same order.
    found = {}
    for path, (meant, keys) in sorted(candidates.items())[:_CANDIDATES_MAX]:
        if _is_ignored(codec, sent, keys):
            found[path] = meant
    return found


def _resolved(root: Object, schema: Any, value: Object | list[Any]) -> Object:
    """Returns the schema of a value. It is empty if the value fits several members of a union."""
    if not isinstance(schema, dict):
        return {}

    members = []
    for member in schema.get("anyOf") or schema.get("oneOf") or [schema]:
        target: Object = member
        if reference := member.get("$ref"):
            target = root
            for key in reference.split("/")[1:]:
                target = target.get(key, {})
        if target.get("type") != "null":
            members.append(target)

    if len(members) > 1:
        members = [member for member in members if _may_describe(member, value)]
    return members[0] if len(members) == 1 else {}


def _may_describe(member: Object, value: Object | list[Any]) -> bool:
    """Judges a member of a union by its type, its required fields and its tags."""
    if isinstance(value, list):
        return bool(member.get("type", "array") == "array")
    if member.get("type", "object") != "object" or any(
        name not in value for name in member.get("required", ())
    ):
        return False

    for name, field in member.get("properties", {}).items():
        if name in value and isinstance(field, dict):
            tags = [field["const"]] if "const" in field else field.get("enum")
            if tags and value[name] not in tags:
                return False
    return True


def _is_ignored(codec: Codec, sent: Any, keys: FieldPath) -> bool:
    """Returns whether the field's value has no effect. Pydantic also accepts aliases that its schema does not list."""
    marked = holder = copy.deepcopy(sent)
    for key in keys[:-1]:
        holder = holder[key]
    holder[keys[-1]] = [[_MARKER]]

    try:
        return _MARKER not in str(codec.write(codec.read(marked)))
    except ShapeMismatch:
        return False


def _are_similar(name: str, other_name: str) -> bool:
    """Returns whether two names differ only in case, in separators, and in one letter or one swap of neighbours."""
    one = name.lower().replace("_", "").replace("-", "")
    other = other_name.lower().replace("_", "").replace("-", "")
    if one == other:
        return True
    if max(len(one), len(other)) < _NAME_CHARS_MIN:
        return False

    while one and one[-1:] == other[-1:]:
        one = one[:-1]
        other = other[:-1]
    while one and one[:1] == other[:1]:
        one = one[1:]
        other = other[1:]

    # Names such as `line1` and `line2` belong to different fields.
    if any(character.isdigit() for character in one + other):
        return False
    is_swap = len(one) == 2 and one == other[::-1]
    return is_swap or max(len(one), len(other)) == 1
