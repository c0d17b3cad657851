"""The command `muster-agents check`, which tests whether new code can replay the waiting (parked) tasks.

The command runs the worker's program. At the point where the program would start serving tasks, the check
runs instead. It replays each task as a dry run, and prints a verdict that says whether the replay matches the
task's recorded steps.
"""

import argparse
import asyncio
import importlib.util
import json
import os
import sys
import threading
import traceback
import types
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

from ._check.attempt import ReadOnlyApi
from ._check.check import Check
from ._shared.errors import MusterError
from ._shared.values import Object
from ._worker.handler import Registration
from ._worker.worker import CHECKING_VARIABLE, Worker

_EXIT_DIVERGES = 1
_EXIT_CANNOT_RUN = 2
# After the first worker of a program starts, the check waits this long for the program's other workers.
_OTHER_WORKERS_SECONDS = 0.1
# The label of each verdict, in the order of the report.
_VERDICT_LABELS = {
    "diverges": "would diverge",
    "unchecked": "not fully checked",
    "unserved": "not served",
    "resumed": "resumed meanwhile",
    "ok": "ok",
}


def _parse_added_step(text: str) -> tuple[str, Any]:
    name, _, result = text.partition("=")
    try:
        return name, json.loads(result or "null")
    except ValueError:
        raise argparse.ArgumentTypeError(
            f"the --added value for {name!r} is not JSON: use the form `--added STEP=JSON`, where JSON "
            "is the value that the new step should return"
        ) from None


def _parse_arguments(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="muster-agents")
    check = parser.add_subparsers(required=True, dest="command").add_parser(
        "check",
        help="check whether new code can continue parked tasks",
        description="Replays the parked tasks with a worker's code, and lists the tasks that would diverge from "
        "their recorded steps. Steps do not run, but code outside steps does run. Arguments after -- "
        "are passed to the worker program.",
        epilog="The exit code is 1 if a task would diverge, and 2 if the check could not run or could read no task.",
    )
    check.add_argument("file", help="the worker's file, or a module name as for python -m")
    check.add_argument(
        "--added",
        metavar="STEP[=JSON]",
        type=_parse_added_step,
        action="append",
        default=[],
        help="declare a newly added step, with an optional mock result (repeatable)",
    )
    check.add_argument(
        "--timeout",
        metavar="SECONDS",
        type=float,
        default=30,
        help="time limit for checking each task (default: 30)",
    )
    check.add_argument("--json", action="store_true", help="print the report as JSON")
    end = arguments.index("--") if "--" in arguments else len(arguments)
    options = parser.parse_args(arguments[:end], argparse.Namespace(rest=arguments[end + 1 :]))
    if not options.timeout > 0:
        check.error("--timeout must be positive")
    return options


def _run_as_main(file: str, arguments: list[str]) -> types.ModuleType:
    """Runs the program as `__main__`.

    Step records refer to the program's classes by module name, so the program must remain the `__main__`
    module during the check. That rules out `runpy`, which restores the previous `__main__` when it returns.
    """
    module = types.ModuleType("__main__")
    path = Path(file).resolve()
    is_file = path.is_file()
    sys.path.insert(0, str(path.parent if is_file else Path.cwd()))
    if not is_file:
        spec = None if file.endswith(".py") else importlib.util.find_spec(file)
        if spec and spec.submodule_search_locations is not None:
            spec = importlib.util.find_spec(f"{file}.__main__")
        if not spec or not spec.origin:
            raise MusterError(
                f"there is no file or module named {file}: pass the path of your worker program", "not_found"
            )
        module.__spec__ = spec
        module.__package__ = spec.parent
        path = Path(spec.origin)

    module.__file__ = str(path)
    sys.modules["__main__"] = module
    sys.argv = [file, *arguments]
    exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(module))
    # In production, this program may be imported by another file that runs the worker. The step records then
    # refer to the program's classes by its real module name instead of `__main__`. So register the module
    # under that name too.
    sys.modules.setdefault(path.stem if is_file else file, module)
    return module


def _closing_lines(counts: dict[str, int], running: int) -> list[str]:
    """Names the risks that do not affect the exit code."""
    lines = []
    if counts["unserved"]:
        lines.append(
            f"Warning: the new code cannot continue {counts['unserved']} of the parked tasks. Keep an old worker "
            "running until they have ended."
        )
    if counts["unchecked"]:
        lines.append(
            f"Warning: {counts['unchecked']} of the parked tasks could not be fully checked, and may still diverge."
        )
    if running:
        lines.append(f"Warning: running tasks are not checked. The check found {running}.")
    return lines


def _exit_code(tasks: Sequence[Object]) -> int:
    if any(task["verdict"] == "diverges" for task in tasks):
        return _EXIT_DIVERGES
    if tasks and all(task["reason"] == "unreadable" for task in tasks):
        return _EXIT_CANNOT_RUN
    return 0


def _as_text(tasks: Sequence[Object], counts: dict[str, int], running: int) -> str:
    lines: list[str] = []
    for verdict, label in _VERDICT_LABELS.items():
        ids_by_finding: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
        for task in tasks:
            if task["verdict"] == verdict != "ok":
                ids_by_finding[task["capability"], task["problem"], task["advice"]].append(task["id"])
        for (capability, problem, advice), ids in ids_by_finding.items():
            lines += [f"{capability}: {label}", *(f"  {line}" for line in (problem, advice, *ids)), ""]
    summary = ", ".join(f"{counts[verdict]} {label}" for verdict, label in _VERDICT_LABELS.items())
    return "\n".join([*lines, f"{len(tasks)} parked: {summary}", *_closing_lines(counts, running)])


async def _warn_of_other_agent(api: ReadOnlyApi, registrations: Sequence[Registration]) -> None:
    """A worker adds its capabilities to its agent, so an agent without them has not run this program."""
    handlers = [registration for registration in registrations if not registration.is_trigger]
    agent = await api.request("GET", "/api/v1/agents/me")
    if handlers and not any(handler.serves(name) for handler in handlers for name in agent["capabilities"]):
        print(
            f"muster-agents: the agent '{agent['name']}' has none of this worker's capabilities, so tasks that "
            "other users submitted are not checked. Set MUSTER_KEY to the key of your workers.",
            file=sys.stderr,
        )


async def _count_running(apis: Sequence[ReadOnlyApi], registrations: Sequence[Registration]) -> int:
    """Counts the tasks of these handlers that a worker is running. The check cannot replay them."""
    ids = set()
    for api in apis:
        for task in await api.items("/api/v1/tasks", status="in_progress", role="provider"):
            if any(registration.serves(task["capability"]) for registration in registrations):
                ids.add(task["id"])
    return len(ids)


class _Command:
    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._workers: list[Worker] = []
        # Workers may start in several threads. The first to take this lock checks all of them and ends the process.
        self._checking = threading.Lock()
        # Keep stdout for the report alone, and redirect anything that the worker's code prints to stderr.
        self._stdout = os.fdopen(os.dup(1), "w", errors="backslashreplace")
        os.dup2(2, 1)

    def run(self) -> NoReturn:
        os.environ[CHECKING_VARIABLE] = "1"

        async def serve(worker: Worker) -> None:
            self._workers.append(worker)
            await asyncio.sleep(_OTHER_WORKERS_SECONDS)
            await self._check()

        # Replace `serve` and `run` with the check. The handlers then run with whatever the program sets up
        # before it starts the worker.
        Worker.serve = serve  # type: ignore[method-assign, assignment]
        Worker.run = lambda worker: asyncio.run(serve(worker))  # type: ignore[method-assign, assignment]
        try:
            module = _run_as_main(self._options.file, self._options.rest)
        except BaseException as error:
            self._fail(error)
        self._workers += [value for value in vars(module).values() if isinstance(value, Worker)]
        asyncio.run(self._check())

    async def _check(self) -> NoReturn:
        if not self._checking.acquire(blocking=False):
            await asyncio.Future()
        options = self._options

        try:
            registrations = [
                registration for worker in self._workers for registration in worker._handlers.values()
            ]
            if not registrations:
                raise MusterError(
                    f"{options.file} has no worker with a handler: pass the file that creates the Worker "
                    "and registers its handlers",
                    "no_handler",
                )
            connections = {(worker._url, worker._key) for worker in self._workers}
            apis = [ReadOnlyApi(url, key, "MUSTER_KEY") for url, key in connections]
            for api in apis:
                await _warn_of_other_agent(api, registrations)
            running = await _count_running(apis, registrations)
            tasks = await Check(registrations, dict(options.added), options.timeout).run(apis)
        except BaseException as error:
            self._fail(error)

        verdict_counts = Counter(task["verdict"] for task in tasks)
        counts = {verdict: verdict_counts[verdict] for verdict in _VERDICT_LABELS}
        if options.json:
            report = json.dumps({"counts": counts, "tasks": tasks, "running": running})
        else:
            report = _as_text(tasks, counts, running)
        print(report, file=self._stdout)
        self._exit(_exit_code(tasks))

    def _fail(self, error: BaseException) -> NoReturn:
        if isinstance(error, MusterError):
            print(f"muster-agents: {error}", file=sys.stderr)
        else:
            traceback.print_exception(error)
            print(f"muster-agents: {self._options.file} was not checked", file=sys.stderr)
        self._exit(_EXIT_CANNOT_RUN)

    def _exit(self, code: int) -> NoReturn:
        """Exits immediately.

        A normal exit could be held up by a handler that hangs. It could also let the rest of the worker's
        program run.
        """
        for stream in (self._stdout, sys.stdout, sys.stderr):
            stream.flush()
        os._exit(code)


def main() -> NoReturn:
    _Command(_parse_arguments(sys.argv[1:])).run()
