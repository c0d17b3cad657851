"""Prints the loopback addresses at which a worker's health probe answers by default."""

import http.client
import socket
import sys
from contextlib import suppress

from muster_agents._worker.probe import serving_probe

port = int(sys.argv[1])
if "--without-ipv6" in sys.argv:
    socket.has_ipv6 = False

with serving_probe("", port, {"/live": lambda: True}):
    for host in ("127.0.0.1", "::1"):
        with suppress(ConnectionRefusedError):
            connection = http.client.HTTPConnection(host, port)
            connection.request("GET", "/live")
            print(host, connection.getresponse().status)
