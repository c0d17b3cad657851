"""Runs the synchronous client's event loop in a background thread, or in a greenlet under gevent."""

import asyncio
import functools
import os
import sys
import threading
from typing import Any

# The loops are stored by process id, because a forked process has none of its parent's threads.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def background_loop() -> asyncio.AbstractEventLoop:
    if (pid := os.getpid()) not in _loops:
        loop = asyncio.new_event_loop()
        if _loops.setdefault(pid, loop) is loop:
            _start(loop)
        else:
            loop.close()
    return _loops[pid]


def adapt_to_gevent() -> bool:
    """Returns whether gevent has patched threads, and if so, adapts asyncio to gevent.

    Call this function before an event loop runs.
    """
    monkey = sys.modules.get("gevent.monkey")
    if not monkey or not monkey.is_module_patched("threading"):
        return False
    _keep_running_loop_per_greenlet(sys.modules["gevent"].get_hub())
    return True


def _start(loop: asyncio.AbstractEventLoop) -> None:
    if not adapt_to_gevent():
        return threading.Thread(target=loop.run_forever, name="muster-client", daemon=True).start()
    greenlet = sys.modules["gevent"].spawn(loop.run_forever)
    if hasattr(os, "register_at_fork"):
        # Kill the greenlet in a forked process. Unlike a thread, a greenlet survives a fork, and would read
        # from the parent process's sockets.
        os.register_at_fork(after_in_child=functools.partial(greenlet.kill, block=False))


@functools.cache
def _keep_running_loop_per_greenlet(_hub: object) -> None:
    """Makes asyncio's running loop local to each greenlet.

    asyncio tracks the running loop for each thread, and many greenlets share one thread. Without this, all of
    them would seem to run inside the loop. Django would then reject their database queries.
    """

    def on_switch(event: str, greenlets: tuple[Any, Any]) -> None:
        origin, target = greenlets
        origin.muster_running_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(getattr(target, "muster_running_loop", None))
        if previous_tracer:
            previous_tracer(event, greenlets)

    previous_tracer: Any = sys.modules["greenlet"].settrace(on_switch)
