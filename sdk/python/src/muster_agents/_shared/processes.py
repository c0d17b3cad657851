"""Runs a subprocess that ends when its caller is cancelled, or when the worker dies."""

import asyncio
import functools
import logging
import os
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from subprocess import DEVNULL, PIPE, CompletedProcess

# The time that a program is given to exit after SIGTERM. It must be shorter than the time that the worker
# allows for a stopped handler to exit.
_TERMINATE_SECONDS = 2
_LAST_OUTPUT_SECONDS = 1
_OUTPUT_BYTES_MAX = 16 * 1024 * 1024
# The guard reads the id of a process group, and kills that group when its input ends.
_GUARD_SCRIPT = 'read group && ! read more && kill -s KILL -- "-$group"'


class _OutputCollector(asyncio.SubprocessProtocol):
    """Collects a bounded amount of output, so that one command cannot use up the worker's memory."""

    def __init__(self) -> None:
        self.exited: asyncio.Future[None] = asyncio.Future()
        self.closed: asyncio.Future[None] = asyncio.Future()
        self.overflowed: asyncio.Future[None] = asyncio.Future()
        self._buffers = {1: bytearray(), 2: bytearray()}

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd in self._buffers:
            self._buffers[fd] += data
        if sum(map(len, self._buffers.values())) > _OUTPUT_BYTES_MAX:
            self._buffers.clear()
            self.overflowed.set_result(None)

    def process_exited(self) -> None:
        self.exited.set_result(None)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set_result(None)

    def take(self, fd: int) -> str:
        """Returns the text so far. Later output is discarded."""
        return self._buffers.pop(fd).decode(errors="replace")


async def run_process(
    *command: str | os.PathLike[str],
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    check: bool = False,
) -> CompletedProcess[str]:
    """Runs a program without a shell, and returns its exit code and its output as text.

    Call this function inside a step or a tool. The options have the same meaning as in `subprocess.run`.

    If the task is stopped or the step times out, the program and its process group receive SIGTERM. SIGKILL follows
    at most two seconds later. If the worker is killed, the process group is killed too, except on Windows or
    without `sh`, where the first call logs a warning. On Windows, only the program itself is terminated.

    If the program prints more than 16 MiB, it is terminated and the call raises `OverflowError`.
    """
    arguments = [os.fspath(part) for part in command]
    async with _orphan_guard() as guard_group:
        # Start the program in a new session, so that Ctrl-C in the terminal does not reach it. A worker that is
        # shutting down can then let the program finish.
        process, output = await asyncio.get_running_loop().subprocess_exec(
            _OutputCollector, *arguments, cwd=cwd, env=env, stdin=DEVNULL, start_new_session=True
        )
        guard_group(process.get_pid())
        output.closed.add_done_callback(lambda _: process.close())
        code = await _wait_for_exit(arguments[0], process, output)

    result = CompletedProcess(command, code, output.take(1), output.take(2))
    if check:
        result.check_returncode()
    return result


@asynccontextmanager
async def _orphan_guard() -> AsyncIterator[Callable[[int], object]]:
    """Starts a shell that kills a process group if this process dies. Yields a function that names the group.

    Otherwise a command would run on beside its repeat on another worker. The shell notices the death as the end
    of its input. Linux's parent death signal would reach only the program, and not the processes that it starts.
    """
    shell = None if sys.platform == "win32" else shutil.which("sh", path=os.defpath)
    if shell is None:
        _log_missing_guard()
        yield lambda _: None
        return

    guard = await asyncio.create_subprocess_exec(
        shell, "-c", _GUARD_SCRIPT, stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL, start_new_session=True
    )
    guard_input = guard.stdin
    assert guard_input is not None
    try:
        yield lambda group: guard_input.write(b"%d\n" % group)
    finally:
        with suppress(ProcessLookupError):
            guard.kill()
        await guard.wait()


@functools.cache
def _log_missing_guard() -> None:
    """The cache makes this function log only once."""
    logging.getLogger("muster_agents").warning(
        "On Windows, or without `sh`, a command of run_process keeps running if its worker is killed, and may "
        "overlap with its repeat. Run the worker in a container, or as a service that stops leftover processes."
    )


async def _wait_for_exit(program: str, process: asyncio.SubprocessTransport, output: _OutputCollector) -> int:
    """Returns the exit code. Ends the process group if the wait is cancelled, or the output is too large."""
    try:
        await asyncio.wait([output.exited, output.overflowed], return_when=asyncio.FIRST_COMPLETED)
        # Wait only briefly for the pipes to close. A background process that the program started may keep
        # them open.
        await asyncio.wait([output.closed], timeout=_LAST_OUTPUT_SECONDS)
        code = process.get_returncode()
        if code is None or output.overflowed.done():
            raise OverflowError(f"{program} printed more than 16 MiB. Redirect its output to a file.")
        return code
    except BaseException:
        try:
            _signal_group(process, force=False)
            await asyncio.wait([output.closed], timeout=_TERMINATE_SECONDS)
        finally:
            _signal_group(process, force=True)
        raise


def _signal_group(process: asyncio.SubprocessTransport, force: bool) -> None:
    # macOS raises PermissionError for a group whose processes have all exited.
    with suppress(ProcessLookupError, PermissionError):
        if sys.platform == "win32":
            process.kill()
        else:
            os.killpg(process.get_pid(), signal.SIGKILL if force else signal.SIGTERM)
