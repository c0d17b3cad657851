"""Renders JSON Schema as Markdown tables."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

Json = dict[str, Any]
# The name of the page that describes the named schemas.
TYPES_PAGE = "types"
FIELD_COLUMNS = ("Field", "Type", "Required", "Description")

_CONSTRAINTS = {
    "default": "Default",
    "minimum": "Minimum",
    "maximum": "Maximum",
    "minLength": "Minimum length",
    "maxLength": "Maximum length",
    "minItems": "Minimum items",
    "maxItems": "Maximum items",
    "pattern": "Pattern",
}


def prose(text: str) -> str:
    """Escapes angle brackets outside code, which a browser would otherwise hide as unknown tags."""
    return re.sub(r"(`[^`]*`)|<", lambda match: match[1] or "&lt;", text)


def paragraphs(*parts: str) -> str:
    """Joins the parts that are not empty."""
    return "\n\n".join(part.strip() for part in parts if part) + "\n"


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns a Markdown table, or an empty string if there are no rows."""
    body = [[" ".join(prose(cell).split()).replace("|", "\\|") for cell in row] for row in rows]
    lines = [columns, ["---"] * len(columns), *body] if body else []
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _alternatives(schema: Json) -> list[Json]:
    return [*schema.get("oneOf", []), *schema.get("anyOf", [])]


def type_of(schema: Json) -> str:
    """Returns a short name for a type, such as "array of string". Named schemas become links."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}]({TYPES_PAGE}.md#{name.lower()})"
    if "enum" in schema or "const" in schema:
        return " or ".join(f"`{json.dumps(value)}`" for value in schema.get("enum", [schema.get("const")]))
    if "allOf" in schema:
        return " combined with ".join(dict.fromkeys(map(type_of, schema["allOf"])))
    if _alternatives(schema) and "type" not in schema:
        return " or ".join(dict.fromkeys(map(type_of, _alternatives(schema))))
    kind = schema.get("type", "any JSON")
    if isinstance(kind, list):
        return " or ".join(type_of({**schema, "type": each}) for each in kind)
    if kind == "array" and schema.get("items"):
        return f"array of {type_of(schema['items'])}"
    if kind == "object" and isinstance(schema.get("additionalProperties"), dict):
        return f"map of {type_of(schema['additionalProperties'])}"
    return f"string ({schema['format']})" if kind == "string" and "format" in schema else str(kind)


def description_of(schema: Json) -> str:
    """Returns a schema's description, followed by its default and its limits."""
    texts = [part["description"] for part in [schema, *_alternatives(schema)] if "description" in part]
    limits = [
        f"{label}: `{json.dumps(schema[key])}`." for key, label in _CONSTRAINTS.items() if key in schema
    ]
    return " ".join([*texts, *limits])


def _field_rows(schema: Json, path: str = "") -> Iterator[Sequence[str]]:
    properties, required = schema.get("properties", {}), schema.get("required", [])
    prefix = f"{path}." if path else ""
    for name in dict.fromkeys([*required, *properties]):
        field = properties.get(name, {})
        kind = type_of(field) if name in properties else ""
        yield f"`{prefix}{name}`", kind, "yes" if name in required else "no", description_of(field)
        yield from _field_rows(field, prefix + name)
    for part in schema.get("allOf", []):
        yield from _field_rows(part, path)
    forms = [rows for part in _alternatives(schema) if (rows := list(_field_rows(part, path)))]
    for number, rows in enumerate(forms, 1):
        for name, *rest in rows:
            yield [f"{name} (form {number})" if len(forms) > 1 else name, *rest]
    for keyword, nested in (("items", f"{path}[]"), ("additionalProperties", f"{prefix}*")):
        if isinstance(schema.get(keyword), dict):
            yield from _field_rows(schema[keyword], nested)


def describe(label: str, schema: Json) -> str:
    """Returns a labelled line with the schema's type, and a table of its fields, including nested fields."""
    line = f"**{label}:** {type_of(schema)}. {prose(description_of(schema))}"
    return paragraphs(line, table(FIELD_COLUMNS, _field_rows(schema)))
