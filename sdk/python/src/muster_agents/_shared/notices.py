"""Logs a client's warnings that would otherwise repeat with every request."""

import functools
import logging


# A message may quote a name that the application chooses, so the cache has a limit.
@functools.lru_cache(maxsize=1_000)
def warn_once(message: str) -> None:
    logging.getLogger("muster_agents").warning("%s", message)
