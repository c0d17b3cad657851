"""Finds the fields of a typed input that differ from an absent optional field only in case or separators.

An example is `unitPrice` for `unit_price`. The handler would silently get that field's default.
"""

import copy
import re
from typing import Any

from .._shared.values import Object
from .codecs import Codec
from .shapes import FieldPath, ShapeMismatch

# Each check copies and validates the whole input, and the client decides how many candidates there are.
_CANDIDATES_MAX = 10
_MARKER = "muster-field-marker"


def optional_field_names(schema: Any) -> set[str]:
    """Returns the names of a JSON Schema's optional fields, at any depth."""
    if isinstance(schema, list):
        return set().union(*map(optional_field_names, schema))
    if not isinstance(schema, dict):
        return set()

    properties = schema.get("properties")
    names = set(properties) if isinstance(properties, dict) else set()
    return names.difference(schema.get("required", ())) | optional_field_names(list(schema.values()))


def misspelt_fields(codec: Codec, sent: Any) -> dict[str, str]:
    """Maps the path of each misspelt field, such as `items[].unitPrice`, to the path that was meant."""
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
        prefix = f"{path}." if path else ""
        absent = {_letters_of(name): name for name in properties if name not in value}
        for name, item in value.items():
            if name in properties:
                visit(properties[name], item, prefix + name, (*keys, name))
            elif schema.get("additionalProperties"):
                visit(schema["additionalProperties"], item, f"{path}[]", (*keys, name))
            elif meant := absent.get(_letters_of(name)):
                candidates[prefix + name] = (prefix + meant, (*keys, name))

    visit(codec.schema, sent, "", ())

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


def _letters_of(name: str) -> str:
    return re.sub(r"[-_. ]", "", name.lower())
