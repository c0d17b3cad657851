"""When an integration is imported, checks that it supports the installed version of its framework."""

import importlib
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import metadata


@dataclass(frozen=True)
class Framework:
    package: str
    # The optional dependency group of this library that installs the framework.
    extra: str
    oldest: tuple[int, int]
    oldest_python: tuple[int, int]

    def check(self, names: Mapping[str, str]) -> None:
        """Fails unless the framework is new enough and has the private names that the integration uses.

        `names` maps each module to a space-separated list of the names that the module must define. A name
        may have the form `Class.attribute`. To require that a constant has a certain value, write
        `NAME=value`.
        """
        if sys.version_info < self.oldest_python:
            raise ImportError(
                f"Muster needs Python {_dotted(self.oldest_python)} or newer to run {self.package}"
            )

        version = self._version()
        if version and tuple(map(int, re.findall(r"\d+", version)[:2])) < self.oldest:
            raise ImportError(
                f"Muster needs {self.package} {_dotted(self.oldest)} or newer, but {version} is installed: "
                f"run `pip install 'muster-agents[{self.extra}]'`"
            )

        for module, listed in names.items():
            # If the framework itself cannot be imported, its own error says why.
            importlib.import_module(module.partition(".")[0])
            if missing := next((name for name in listed.split() if not _exists(module, name)), None):
                raise ImportError(
                    f"Muster does not support {self.package} {version}, which lacks {module}.{missing}: upgrade "
                    f"muster-agents, or install '{self.package}=={_dotted(self.oldest)}.*'"
                )

    def _version(self) -> str:
        """Returns the installed version, or an empty string in a bundled application, which has no metadata."""
        try:
            return metadata.version(self.package)
        except metadata.PackageNotFoundError:
            return ""


def _dotted(version: tuple[int, int]) -> str:
    return ".".join(map(str, version))


def _exists(module: str, name: str) -> bool:
    path, _, value = name.partition("=")
    class_name, _, attribute = path.partition(".")
    try:
        found = getattr(importlib.import_module(module), class_name)
    except (ImportError, AttributeError):
        return False
    if not attribute:
        return not value or bool(found == value)
    fields = getattr(found, "__dataclass_fields__", ())
    return hasattr(found, attribute) or attribute in fields or attribute in found.__annotations__
