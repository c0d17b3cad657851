"""Prints what the Python package in a folder exports, one name a line, such as `Task.ask(timeout)`.

It reads the source, because importing the adapters would take their frameworks and many seconds.
"""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

Function = ast.FunctionDef | ast.AsyncFunctionDef

PACKAGE = Path(sys.argv[1])
# The keys are dotted file paths, such as `__init__`, `testing.__init__` and `_worker.task`.
MODULES = {
    ".".join(file.relative_to(PACKAGE).with_suffix("").parts): ast.parse(file.read_bytes())
    for file in PACKAGE.rglob("*.py")
}


def is_public(name: str) -> bool:
    return not name.startswith("_") or name.endswith("__")


def targets(statement: ast.AST) -> list[ast.expr]:
    if isinstance(statement, ast.Assign):
        return statement.targets
    return [statement.target] if isinstance(statement, ast.AnnAssign) else []


def definitions(body: list[ast.stmt]) -> Iterator[tuple[str, ast.stmt]]:
    for statement in body:
        if isinstance(statement, Function | ast.ClassDef):
            yield statement.name, statement
        yield from ((target.id, statement) for target in targets(statement) if isinstance(target, ast.Name))


def resolve(module: str, name: str) -> Iterator[tuple[str, ast.stmt]]:
    """The statements that define a name, each with its module. An overloaded function has several."""
    body = MODULES[module].body
    yield from ((module, statement) for defined, statement in definitions(body) if defined == name)
    for statement in body:
        if isinstance(statement, ast.ImportFrom) and statement.level and statement.module:
            source = ".".join([*module.split(".")[: -statement.level], statement.module])
            for alias in statement.names:
                if (alias.asname or alias.name) == name:
                    yield from resolve(source if source in MODULES else f"{source}.__init__", alias.name)


def attributes(definition: ast.ClassDef) -> Iterator[str]:
    """What a class's methods assign to `self`."""
    assigned = (node for node in ast.walk(definition) if isinstance(getattr(node, "ctx", None), ast.Store))
    for node in assigned:
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self":
            yield node.attr


def exported(module: str) -> list[str]:
    defined = dict(definitions(MODULES[module].body))
    listed = defined.get("__all__")
    if isinstance(listed, ast.Assign):
        return list(ast.literal_eval(listed.value))
    return [name for name in defined if is_public(name)]


def takes_private_type(module: str, function: Function) -> bool:
    """Whether only the library can call a function, such as the constructor of `Task`."""
    annotations = {
        ast.unparse(parameter.annotation) for parameter in function.args.args if parameter.annotation
    }
    unexported = annotations - set(exported("__init__"))
    return any(isinstance(found, ast.ClassDef) for name in unexported for _, found in resolve(module, name))


def names(path: str, module: str, definition: ast.stmt) -> Iterator[str]:
    """A definition's path, and those of its members and of the parameters that a caller can name."""
    yield path
    if isinstance(definition, Function) and not takes_private_type(module, definition):
        parameters = [parameter.arg for parameter in definition.args.args + definition.args.kwonlyargs]
        yield from (f"{path}({name})" for name in parameters if name not in ("self", "cls"))
    if isinstance(definition, ast.ClassDef):
        yield from (f"{path}.{name}" for name in attributes(definition) if is_public(name))
        for name, member in definitions(definition.body):
            if is_public(name):
                yield from names(f"{path}.{name}", module, member)
        for base in definition.bases:
            for home, inherited in resolve(module, ast.unparse(base)):
                yield from names(path, home, inherited)


for module in (name for name in MODULES if all(map(is_public, name.split(".")))):
    prefix = f"{module}.".removesuffix("__init__.")
    for name in exported(module):
        for home, definition in resolve(module, name):
            print(*names(prefix + name, home, definition), sep="\n")
