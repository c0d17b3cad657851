"""Runs a subprocess that ends when its caller is cancelled."""

import asyncio
import os
import signal
import sys
from collections.abc import Mapping
from contextlib import suppress
from subprocess import DEVNULL, PIPE, CompletedProcess

# This is shorter than the time that a worker gives a stopped handler to unwind.
_TERMINATE_SECONDS = 2


async def run_process(
    *command: str | os.PathLike[str],
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    check: bool = False,
) -> CompletedProcess[str]:
    """Runs a program without a shell, and returns its exit code and its output as text. Call it in a step or a tool.

    If the task is stopped or the step times out, the program and its process group get SIGTERM, and SIGKILL at most two
    seconds later. On Windows only the program itself is ended. The options are those of `subprocess.run`.
    """
    # A new session also keeps the terminal's Ctrl-C from the program, so that a draining worker can let it finish.
    process = await asyncio.create_subprocess_exec(
        *command, cwd=cwd, env=env, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, start_new_session=True
    )
    reading = asyncio.ensure_future(process.communicate())
    try:
        stdout, stderr = [output.decode(errors="replace") for output in await asyncio.shield(reading)]
    except asyncio.CancelledError:
        try:
            _signal_group(process, force=False)
            await asyncio.wait([reading], timeout=_TERMINATE_SECONDS)
        finally:
            _signal_group(process, force=True)
            reading.cancel()
        raise
    result = CompletedProcess(command, await process.wait(), stdout, stderr)
    if check:
        result.check_returncode()
    return result


def _signal_group(process: asyncio.subprocess.Process, force: bool) -> None:
    # macOS raises PermissionError for a group whose processes have all exited.
    with suppress(ProcessLookupError, PermissionError):
        if sys.platform == "win32":
            process.kill()
        else:
            os.killpg(process.pid, signal.SIGKILL if force else signal.SIGTERM)
