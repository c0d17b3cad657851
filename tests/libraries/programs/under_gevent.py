"""A caller in a program that gevent has patched and that forks, as under `gunicorn -k gevent --preload`."""

from gevent import monkey

monkey.patch_all()

import asyncio  # noqa: E402
import os  # noqa: E402

import gevent  # noqa: E402

from muster_agents import Client  # noqa: E402

client = Client()


def request() -> None:
    assert client.submit("context").result(60) == ["inner", "context"]
    # Django refuses a query if it finds a running loop.
    assert asyncio._get_running_loop() is None


def serve_requests() -> None:
    gevent.joinall([gevent.spawn(request) for _ in range(3)], raise_error=True)


serve_requests()
child = os.fork()
serve_requests()
if child:
    assert os.waitpid(child, 0)[1] == 0
