"""Prints the Python library's public API as JSON, in the form that library.d.ts describes. It imports none of it."""

import ast
import json
import re
import sys
from pathlib import Path
from typing import Any

import griffe

PACKAGE = "muster_agents"
# Sphinx's mark for what a reference leaves out.
HIDDEN = ":meta private:"
# The members of a blocking class have the docstrings of the asynchronous one that it wraps, and then their own.
WRAPPED = {
    "Client": "AsyncClient",
    "Conversation": "AsyncConversation",
    "Subscription": "AsyncSubscription",
    "SyncTask": "Task",
    "TaskHandle": "AsyncTaskHandle",
}
PUBLIC_SPECIAL_METHODS = ("__init__", "__call__", "__enter__", "__aenter__")
EXAMPLE = re.compile(r"\s*```.*?```", re.DOTALL)
ERROR_BASES = ("Exception", "TimeoutError")

Fields = dict[str, Any]
Expression = str | griffe.Expr | None


def doc_of(item: griffe.Object) -> str:
    return item.docstring.value if item.docstring else ""


def is_shown(item: griffe.Object) -> bool:
    has_public_name = not item.name.startswith("_") or item.name in PUBLIC_SPECIAL_METHODS
    return has_public_name and HIDDEN not in doc_of(item)


def is_type_variable(item: griffe.Object) -> bool:
    return isinstance(item, griffe.Attribute) and str(item.value).startswith(("TypeVar(", "ParamSpec("))


def one_line(text: str) -> str:
    return " ".join(text.split())


class Reader:
    def __init__(self, source: Path) -> None:
        package = griffe.load(PACKAGE, search_paths=[source], allow_inspection=False)
        assert isinstance(package, griffe.Module)
        self.package = package
        public = [module for name, module in sorted(package.modules.items()) if not name.startswith("_")]
        self.modules = [package, *public]
        self.exported = {item.path for module in self.modules for item in self.exports_of(module).values()}
        self.entries: dict[str, Fields] = {}

    def read(self) -> Fields:
        modules = {
            module.path: {name: self.add(item) for name, item in self.exports_of(module).items()}
            for module in self.modules
        }
        return {"modules": modules, "entries": self.entries}

    def exports_of(self, module: griffe.Module) -> dict[str, griffe.Object]:
        if not module.exports:
            raise SystemExit(f"{module.path} needs an __all__")
        return {str(name): self.find(f"{module.path}.{name}") for name in module.exports}

    def find(self, path: str) -> griffe.Object:
        item = self.package.modules_collection[path]
        found = item.final_target if item.is_alias else item
        assert isinstance(found, griffe.Object)
        return found

    def named_in(self, expression: Expression) -> list[griffe.Object]:
        """What the library itself defines, of the names in an expression."""
        if not isinstance(expression, griffe.Expr):
            return []
        paths = [part.canonical_path for part in expression.iterate() if isinstance(part, griffe.ExprName)]
        return [self.find(path) for path in paths if self.is_definition(path)]

    def is_definition(self, path: str) -> bool:
        """Whether a path names a module's class, type or constant, and not a parameter or a member like `P.args`."""
        package, *names = path.split(".")
        if package != PACKAGE or not names or not all(map(str.isidentifier, names)):
            return False
        return self.find(path.rpartition(".")[0]).is_module

    def uses(self, *expressions: Expression) -> list[str]:
        items = [item for expression in expressions for item in self.named_in(expression)]
        return [self.add(item) for item in items if is_shown(item) and not is_type_variable(item)]

    def add(self, item: griffe.Object) -> str:
        if item.path not in self.entries:
            # Types may refer to each other in a circle.
            self.entries[item.path] = {}
            self.entries[item.path] = {"kind": "type", "members": [], **self.describe(item)}
        return item.path

    def describe(self, item: griffe.Object) -> Fields:
        common = {"id": item.path, "name": item.name, "doc": doc_of(item)}
        if isinstance(item, griffe.Class):
            return common | self.describe_class(item)
        if isinstance(item, griffe.Function):
            return common | self.describe_function(item)
        assert isinstance(item, griffe.Attribute)
        return common | (
            self.describe_field(item) if item.parent and item.parent.is_class else self.describe_alias(item)
        )

    def describe_function(self, function: griffe.Function) -> Fields:
        signatures, uses = [], []
        is_constructor = function.name == "__init__"
        name = function.parent.name if is_constructor and function.parent else function.name
        for form in function.overloads or [function]:
            for parameter in form.parameters:
                if parameter.default == "..." and parameter.name in function.parameters:
                    parameter.default = function.parameters[parameter.name].default or "..."
                parameter.default = self.value_of(parameter.default)
            prefix = "".join(f"{label} " for label in ("classmethod", "async") if label in form.labels)
            signatures.append(one_line(prefix + form.signature(name=name, return_type=not is_constructor)))
            uses += self.uses(*(parameter.annotation for parameter in form.parameters), form.returns)
        kind = "special" if function.name.startswith("__") else "function"
        return {"kind": kind, "signatures": signatures, "uses": uses}

    def value_of(self, default: Expression) -> Expression:
        """A reader cannot look up a private constant."""
        for constant in self.named_in(default):
            if isinstance(constant, griffe.Attribute) and constant.name == str(default):
                return constant.value
        return default

    def describe_alias(self, alias: griffe.Attribute) -> Fields:
        value = alias.value
        if str(alias.annotation) == "TypeAlias" and isinstance(value, str) and alias.parent:
            # The alias is in quotes, since it names what is imported only for type checkers.
            code = ast.parse(ast.literal_eval(value), mode="eval").body
            value = griffe.get_expression(code, alias.module)
        return {"signatures": [one_line(f"{alias.name} = {value}")], "uses": self.uses(value)}

    def describe_field(self, field: griffe.Attribute) -> Fields:
        annotation = field.annotation or self.inferred_type(field)
        has_default = field.value is not None and "dataclass" in getattr(field.parent, "labels", ())
        default = f" = {field.value}" if has_default and "field(" not in str(field.value) else ""
        signature = one_line(f"{field.name}: {annotation}{default}") if annotation else field.name
        return {"kind": "field", "signatures": [signature], "uses": self.uses(annotation)}

    def inferred_type(self, field: griffe.Attribute) -> Expression:
        """That of the wrapped class's field, of the class that makes its value, or of the parameter of its name."""
        assert isinstance(field.parent, griffe.Class)
        if wrapped := self.wrapped_members(field.parent).get(field.name):
            return wrapped.annotation or self.inferred_type(wrapped)
        if isinstance(field.value, griffe.ExprCall):
            for callee in self.named_in(field.value.function)[:1]:
                return callee.returns if isinstance(callee, griffe.Function) else field.value.function
        parameters = field.parent.parameters
        is_parameter = field.name in parameters and str(field.value).split()[0] == field.name
        return parameters[field.name].annotation if is_parameter else None

    def wrapped_members(self, class_: griffe.Class) -> dict[str, Any]:
        if class_.name not in WRAPPED:
            return {}
        wrapped = self.find(f"{PACKAGE}.{WRAPPED[class_.name]}")
        assert isinstance(wrapped, griffe.Class)
        return {name: item for own in (*wrapped.mro(), wrapped) for name, item in own.members.items()}

    def describe_class(self, class_: griffe.Class) -> Fields:
        bases = self.shown_bases(class_)
        lineage = [class_, *class_.mro()]
        members = self.members_of(class_)
        if any(str(base) in ERROR_BASES for ancestor in lineage for base in ancestor.bases):
            kind = "error"
        else:
            kind = "class" if any(member["kind"] == "function" for member in members) else "type"
        decorator = "@dataclass " if "dataclass" in class_.labels else ""
        inherits = f"({', '.join(dict.fromkeys(map(str, bases)))})" if bases else ""
        signature = f"{decorator}class {class_.name}{inherits}"
        return {"kind": kind, "signatures": [signature], "members": members, "uses": self.uses(*bases)}

    def private_base(self, base: Expression) -> griffe.Class | None:
        """The reference shows the members of such a base as the class's own."""
        found = self.named_in(base)[:1]
        is_private = found and found[0].path not in self.exported
        return found[0] if is_private and isinstance(found[0], griffe.Class) else None

    def shown_bases(self, class_: griffe.Class) -> list[Expression]:
        bases: list[Expression] = []
        for base in class_.bases:
            private = self.private_base(base)
            bases += self.shown_bases(private) if private else [base]
        return bases

    def members_of(self, class_: griffe.Class) -> list[Fields]:
        own = [item for item in class_.members.values() if isinstance(item, griffe.Object) and is_shown(item)]
        if "dataclass" in class_.labels:
            own = [item for item in own if item.name != "__init__"]
        members = [self.describe(item) for item in own]
        wrapped = self.wrapped_members(class_)
        is_optional = str(class_.keywords.get("total")) == "False"
        for member in members:
            if member["name"] in wrapped:
                # An example that uses `await` would be wrong for the blocking class.
                shared = EXAMPLE.sub("", doc_of(wrapped[member["name"]]))
                member["doc"] = f"{shared}\n\n{member['doc']}".strip()
            if is_optional:
                member["signatures"] = [text.replace(":", "?:", 1) for text in member["signatures"]]
        for base in filter(None, map(self.private_base, class_.bases)):
            inherited = [member for member in self.members_of(base) if member["name"] not in class_.members]
            members += inherited
        # Fields come before methods, as they do in a class's source.
        return sorted(members, key=lambda member: (member["name"] != "__init__", member["kind"] != "field"))


if __name__ == "__main__":
    json.dump(Reader(Path(__file__).parent.parent / "python" / "src").read(), sys.stdout)
