"""Adds the manual to the package, as `muster_agents/docs`."""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ManualHook(BuildHookInterface[Any]):
    """Runs in every build, including an installation from a git URL."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._folder = TemporaryDirectory()
        script = Path(self.root, "../../scripts/site/manual.py")
        # A source distribution has no repository around it, but already contains the manual.
        if version == "editable" or not script.exists():
            return
        subprocess.run([sys.executable, script, self._folder.name], check=True)
        parent = "src/" if self.target_name == "sdist" else ""
        build_data["force_include"][self._folder.name] = f"{parent}muster_agents/docs"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._folder.cleanup()
