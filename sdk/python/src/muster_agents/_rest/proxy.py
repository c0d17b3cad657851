"""Chooses the proxy for a URL from the standard environment variables.

This module makes the choice for httpx and websockets, because their own handling gives worse results. Both would send
requests for localhost to the proxy, and ignore address ranges in NO_PROXY. httpx would fail on an IPv6 range there.
websockets would ignore ALL_PROXY, use HTTPS_PROXY for an http:// server, and show the password in its errors.
All three libraries must choose the same proxy. sdk/tests/proxies.json has their shared test cases.
"""

import ipaddress
import re
from urllib.parse import quote, unquote
from urllib.request import getproxies

import httpx

from .._shared.errors import InvalidRequest

# These hosts never use a proxy, because the proxy would resolve them to its own machine.
_LOCAL_HOSTS = "localhost,127.0.0.0/8,0.0.0.0,::1,::"
# The credentials end at the last "@", because people leave "@" and "#" in a password unescaped.
_PROXY = re.compile(
    r"(?:(https?|socks5h?)://)?(?:(.*)@)?([\w.-]+|\[[0-9a-f:.]+\])(?::(\d+))?(?:/(?!/).*)?", re.IGNORECASE
)
_WITH_PORT = re.compile(r"(\[.*\]|[^:]*):(\d+)")


def find_proxy(url: str) -> str | None:
    """Returns the proxy's URL in a format that both httpx and websockets accept, or None."""
    target = httpx.URL(url)
    settings = {name: value.strip() for name, value in getproxies().items()}
    name = target.scheme if settings.get(target.scheme) else "all"
    host = target.raw_host.decode().rstrip(".")
    port = target.port or (443 if target.scheme == "https" else 80)
    exempt = re.split(r"[,\s]+", f"{_LOCAL_HOSTS},{settings.get('no', '')}".lower())
    if not settings.get(name) or any(_matches_no_proxy_entry(entry, host, port) for entry in exempt):
        return None

    parts = _PROXY.fullmatch(settings[name])
    if not parts or int(parts[4] or 0) > 65535 or "://" in (parts[2] or ""):
        raise InvalidRequest(
            f"The proxy in {name.upper()}_PROXY must look like http://HOST:PORT.", "invalid_url"
        )

    scheme, credentials, proxy_host, proxy_port = parts.groups("")
    user, _, password = (quote(unquote(part), safe="") for part in credentials.partition(":"))
    login = f"{user}:{password}@" if credentials else ""
    return f"{scheme.lower() or 'http'}://{login}{proxy_host}:{proxy_port}".removesuffix(":")


def _matches_no_proxy_entry(entry: str, host: str, port: int) -> bool:
    """Returns whether an entry of NO_PROXY matches this host and port."""
    name = entry.rpartition("://")[2].rstrip("/")
    if with_port := _WITH_PORT.fullmatch(name):
        if int(with_port[2]) != port:
            return False
        name = with_port[1]
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(name.strip("[]"), strict=False)
    except ValueError:
        domain = name.strip("*.")
        return name == "*" or host == domain or host.endswith(f".{domain}")
