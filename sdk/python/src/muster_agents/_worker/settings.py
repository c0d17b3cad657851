"""A worker's own settings, from its arguments, the environment or ./.env."""

import os
import re
import socket
from dataclasses import dataclass

from .._rest.settings import setting
from .._shared.errors import MusterError


@dataclass(frozen=True)
class Settings:
    name: str
    drain_seconds: float
    probe_port: int | None = None
    probe_host: str = ""


def _invalid(name: str, expected: str) -> MusterError:
    return MusterError(f"{name} must be {expected}.", "invalid_setting")


def find_settings(name: str | None, drain_seconds: float, probe_port: int | None) -> Settings:
    name = name or setting("MUSTER_WORKER_NAME") or f"{socket.gethostname()[:180]}:{os.getpid()}"
    if not re.fullmatch(r"[^\x00-\x1f\x7f-\x9f]{1,200}", name):
        raise _invalid("The worker's name (MUSTER_WORKER_NAME)", "1 to 200 printable characters")
    # This variable overrides the argument, so that `muster watch` can restart any worker at once.
    drain = setting("MUSTER_DRAIN_SECONDS").strip()
    if drain and not re.fullmatch(r"\d*\.?\d+", drain):
        raise _invalid("MUSTER_DRAIN_SECONDS", "a number of seconds, such as 25")

    port = setting("MUSTER_PROBE_PORT").strip() if probe_port is None else str(probe_port)
    if port and not (port.isdecimal() and 0 < int(port) < 65536):
        raise _invalid("The probe's port (MUSTER_PROBE_PORT)", "a number from 1 to 65535")
    return Settings(
        name, float(drain or drain_seconds), int(port) if port else None, setting("MUSTER_PROBE_HOST")
    )
