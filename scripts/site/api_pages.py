"""Renders the OpenAPI and AsyncAPI documents as Markdown, so that the site's search covers them."""

from collections import defaultdict

from schema_tables import TYPES_PAGE, Json, describe, description_of, paragraphs, prose, table, type_of

_ENVELOPE = "Envelope_"


def rest_pages(document: Json) -> dict[str, str]:
    """Returns an overview, a page for each tag and a page of types, by file name without the extension."""
    schemas = document["components"]["schemas"]
    by_tag = defaultdict(list)
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            by_tag[operation["tags"][0]].append(_operation(f"{method.upper()} {path}", operation, schemas))
    pages = {tag: paragraphs(f"# {tag.capitalize()} API", *by_tag[tag]) for tag in sorted(by_tag)}
    types = [
        paragraphs(f"## {name}", describe("Type", schema))
        for name, schema in schemas.items()
        if not name.startswith(_ENVELOPE)
    ]
    pages[TYPES_PAGE] = paragraphs("# Types", *types)
    return {"README": _rest_overview(document, list(pages)), **pages}


def _rest_overview(document: Json, names: list[str]) -> str:
    components = document["components"]
    credentials = [
        (f"`{name}`", f"`{scheme.get('name', 'Authorization: Bearer')}`", scheme["description"])
        for name, scheme in components["securitySchemes"].items()
    ]
    errors = {
        (status, components["responses"][response["$ref"].rpartition("/")[2]]["description"])
        for methods in document["paths"].values()
        for operation in methods.values()
        for status, response in operation["responses"].items()
        if "$ref" in response
    }
    return paragraphs(
        "# REST API reference",
        prose(document["info"]["description"]),
        "For a walkthrough with examples, see the [REST guide](../protocol/rest.md).",
        "\n".join(f"* [{name.capitalize()}]({name}.md)" for name in names),
        "## Credentials",
        table(("Name", "Header", "Description"), credentials),
        "## Response envelope",
        describe("Body", components["schemas"][f"{_ENVELOPE}Json"]),
        "## Error statuses",
        "The [error reference](../errors.md) explains each error code, and the body of an error response.",
        table(("Status", "Meaning"), sorted(errors)),
    )


def _operation(title: str, operation: Json, schemas: Json) -> str:
    credentials = [
        f"[`{name}`](README.md#credentials)" for option in operation["security"] for name in option
    ]
    parameters = [
        (
            f"`{parameter['name']}`",
            parameter["in"],
            type_of(parameter["schema"]),
            "yes" if parameter["required"] else "no",
            description_of({**parameter["schema"], "description": parameter["description"]}),
        )
        for parameter in operation.get("parameters", [])
    ]
    parts = [
        f"## `{title}`",
        prose(operation["summary"]),
        prose(operation.get("description", "")),
        f"**Credential:** {' or '.join(credentials) or 'not required'}.",
        table(("Parameter", "In", "Type", "Required", "Description"), parameters),
    ]
    request = operation.get("requestBody", {})
    parts.append(prose(request.get("description", "")))
    for media_type, content in request.get("content", {}).items():
        schema = content.get("schema", {"type": "bytes"})
        parts.append(describe(f"Request body (`{media_type}`)", schemas.get(_name_of(schema), schema)))
    errors = []
    for status, response in operation["responses"].items():
        if "$ref" in response:
            errors.append(status)
            continue
        parts.append(f"**Response {status}:** {prose(response['description'])}")
        for media_type, content in response.get("content", {}).items():
            parts.append(_response_body(media_type, content.get("schema", {"type": "bytes"}), schemas))
    if errors:
        parts.append(f"**[Error statuses](README.md#error-statuses):** {', '.join(errors)}.")
    return paragraphs(*parts)


def _name_of(schema: Json) -> str:
    return str(schema.get("$ref", "")).rpartition("/")[2]


def _response_body(media_type: str, schema: Json, schemas: Json) -> str:
    name = _name_of(schema)
    if not name.startswith(_ENVELOPE):
        return describe(f"Response body (`{media_type}`)", schema)
    data = schemas[name]["properties"]["data"]
    # An envelope has a copy of its data's schema. Linking to the original avoids repeating a long table.
    original = name.removeprefix(_ENVELOPE).removeprefix("Vec_")
    if original in schemas and data == schemas[original]:
        data = {"$ref": original}
    elif original in schemas and data.get("items") == schemas[original]:
        data = {**data, "items": {"$ref": original}}
    return describe("`data` in the [response envelope](README.md#response-envelope)", data)


def event_pages(document: Json) -> dict[str, str]:
    """Returns an overview and a page for each topic, by file name without the extension."""
    channels = document["channels"]
    topics = [(f"[`{each['address']}`]({name}.md)", each["description"]) for name, each in channels.items()]
    overview = paragraphs(
        "# Socket events reference",
        "These pages list the events that a client can send and receive on each topic. "
        "The [socket guide](../protocol/sockets.md) shows how to connect and join a topic with a Phoenix client. "
        "The `/v1` endpoint uses [a separate protocol](../realtime.md).",
        "If the server rejects an event, the reply contains a code from the [error reference](../errors.md).",
        table(("Topic", "Description"), topics),
    )
    return {"README": overview, **{name: _channel(channel) for name, channel in channels.items()}}


def _channel(channel: Json) -> str:
    parts = [f"# `{channel['address']}`", prose(channel["description"])]
    for key, label in (("x-sockets", "WebSocket paths"), ("x-longpolls", "Long-polling paths")):
        if key in channel:
            parts.append(f"**{label}:** " + ", ".join(f"`{path}`" for path in channel[key]))
    if "x-join" in channel:
        parts += [
            "## Joining",
            describe("Payload", channel["x-join"]),
            describe("Reply", channel["x-joined"]),
        ]
    # The document names the directions from the server's point of view.
    for prefix, sender in (("receive.", "client"), ("send.", "server")):
        messages = [message for key, message in channel["messages"].items() if key.startswith(prefix)]
        if messages:
            parts.append(f"## Events that the {sender} sends")
        for message in messages:
            parts += [f"### `{message['name']}`", prose(message["summary"])]
            parts.append(describe("Payload", message["payload"]))
            if "x-reply" in message:
                parts.append(describe("Reply", message["x-reply"]))
    return paragraphs(*parts)
