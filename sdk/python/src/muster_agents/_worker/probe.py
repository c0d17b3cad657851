"""Serves health checks from separate threads, so that a blocked event loop can be reported."""

import os
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

from .._shared.errors import MusterError

Checks = Mapping[str, Callable[[], bool]]

_CONNECTIONS_MAX = 32
_POLL_SECONDS = 0.2


class _ProbeServer(ThreadingTCPServer):
    allow_reuse_address = os.name == "posix"
    daemon_threads = True

    def __init__(self, host: str, port: int, checks: Checks) -> None:
        self.checks = checks
        self._connections = threading.Semaphore(_CONNECTIONS_MAX)
        self._is_dual_stack = host in ("", "::") and socket.has_dualstack_ipv6()
        if self._is_dual_stack or ":" in host:
            self.address_family = socket.AF_INET6
        super().__init__((host, port), _ProbeRequestHandler)

    def server_bind(self) -> None:
        # Without this, the operating system would decide whether the IPv6 socket also accepts IPv4.
        if self._is_dual_stack:
            self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._connections.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with suppress(OSError):
                super().finish_request(request, client_address)
        finally:
            self._connections.release()


class _ProbeRequestHandler(BaseHTTPRequestHandler):
    server: _ProbeServer
    timeout = 5

    def do_GET(self) -> None:
        check = self.server.checks.get(self.path.partition("?")[0])
        if not check:
            self.send_response(404)
        else:
            self.send_response(200 if check() else 503)
        self.send_header("content-length", "0")
        self.end_headers()

    do_HEAD = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        """Probes are too frequent to log."""


@contextmanager
def serving_probe(host: str, port: int, checks: Checks) -> Iterator[None]:
    """Serves each check at its path, with the status 200 or 503."""
    try:
        server = _ProbeServer(host, port, checks)
    except OSError as error:
        message = (
            f"The health probe cannot listen on port {port} ({error}): set MUSTER_PROBE_PORT to a free port."
        )
        raise MusterError(message, "invalid_setting") from None
    with server:
        threading.Thread(
            target=server.serve_forever, args=(_POLL_SECONDS,), name="muster-probe", daemon=True
        ).start()
        try:
            yield
        finally:
            server.shutdown()
