"""The library names its version, and checks once that the server accepts it."""

import asyncio
import json
import re
import unittest
from pathlib import Path
from unittest import mock

import httpx
from websockets.asyncio.server import serve

from muster_agents import InvalidRequest
from muster_agents._rest.api import Api
from muster_agents._rest.channel import Channel
from muster_agents._shared.version import VERSION


def rejection(code):
    return {"errors": [{"message": "upgrade it", "details": {"reason": code}}]}


class Version(unittest.IsolatedAsyncioTestCase):
    def api(self, *statuses, url="http://127.0.0.1:1"):
        """The version's route responds with these statuses in turn."""
        self.paths = []
        remaining = list(statuses)

        async def respond(request):
            self.assertEqual(request.headers["muster-library"], VERSION)
            self.paths.append(request.url.path)
            await asyncio.sleep(0.01)
            status = remaining.pop(0) if request.url.path == "/api/v1/version" else 200
            bodies = {200: {"data": {}}, 400: rejection("library_too_old"), 503: rejection("starting")}
            bodies[404] = rejection("route_not_found")
            return httpx.Response(status, json=bodies.get(status))

        patch = mock.patch.object(httpx.AsyncHTTPTransport, "handle_async_request", side_effect=respond)
        patch.start()
        self.addCleanup(patch.stop)
        api = Api(url, "key", "MUSTER_KEY")
        self.addAsyncCleanup(api.close)
        return api

    def test_it_is_the_version_of_the_package(self):
        project = (Path(__file__).parents[1] / "python/pyproject.toml").read_text()
        self.assertEqual(re.search(r'^version = "(.*)"', project, re.MULTILINE)[1], VERSION)

    async def test_callers_share_one_check_that_waits_for_a_starting_server(self):
        api = self.api(503, 200)
        await asyncio.gather(api.request("GET", "/a"), api.request("GET", "/a"))
        await api.request("GET", "/a")
        self.assertEqual(self.paths, ["/api/v1/version"] * 2 + ["/a"] * 3)

    async def test_a_failure_is_shared_but_not_remembered(self):
        for status, code in {404: "server_too_old", 400: "library_too_old"}.items():
            api = self.api(status, 200)
            requests = [api.request("GET", "/a"), anext(api.events("/a", "0")), anext(api.download("/a", 1))]
            errors = await asyncio.gather(*requests, return_exceptions=True)
            self.assertEqual([(type(error), error.code) for error in errors], [(InvalidRequest, code)] * 3)
            self.assertEqual(self.paths, ["/api/v1/version"])
            await api.request("GET", "/a")

    async def test_a_cancelled_caller_leaves_the_check_to_the_next(self):
        api = self.api(200)
        first, second = (asyncio.create_task(api.request("GET", "/a")) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        self.assertEqual(await second, {})

    async def test_a_socket_does_not_reconnect_after_a_rejection(self):
        named_versions = []

        def reject(connection, request):
            named_versions.append(request.headers["muster-library"])
            return connection.respond(400, json.dumps(rejection("server_too_old")))

        async with serve(None, "127.0.0.1", 0, process_request=reject) as server:
            api = self.api(200, url=f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}")
            with self.assertRaisesRegex(InvalidRequest, "upgrade it") as raised:
                await Channel(api, "/socket/agent", "agent:a", {}).run(None, print)
        self.assertEqual((raised.exception.code, named_versions), ("server_too_old", [VERSION]))
