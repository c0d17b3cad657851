"""Keeps a worker's tasks alive from a separate thread while a handler blocks the event loop.

A blocked loop cannot use the WebSockets, so the worker's *claims* (its exclusive rights to run its tasks)
would expire. The watchdog renews the claims over REST, or gives the tasks back.

A `Consumer` is one WebSocket connection, with the attempts that the worker has claimed through it.
"""

import asyncio
import functools
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

import httpx

from .._attempt.attempt import Attempt, log
from .._attempt.stopping import CLAIM_ENDED_CODES, StopReason, to_stop_reason
from .._rest.api import Api, path_of
from .._shared.errors import describe_error
from .consumer import RELEASE_UNBEGUN_PATH, Consumer
from .supervisor import timeout_error

# The watchdog measures how long the loop has been blocked by counting its own ticks, not by reading a clock.
# If the whole process is suspended, the ticks stop too, so the watchdog does not wrongly conclude that the
# loop is hung.
_TICK_SECONDS = 1
_TICKS_PER_RENEWAL = 2
_TICKS_UNTIL_HUNG = 5


class Watchdog:
    def __init__(self, api: Api, consumers: Sequence[Consumer]) -> None:
        self.is_hung = False
        self._api = api
        self._consumers = consumers
        self._missed_ticks = 0
        self._stopped = threading.Event()
        # The connection of each consumer that this thread has closed.
        self._closed_connections: dict[Consumer, str | None] = {}

    async def run(self) -> None:
        """Runs until it is cancelled."""
        threading.Thread(target=self._watch, name="muster-watchdog", daemon=True).start()
        try:
            while True:
                self._missed_ticks = 0
                await asyncio.sleep(_TICK_SECONDS / 2)
        finally:
            self._stopped.set()

    def _watch(self) -> None:
        renewal_thread: threading.Thread | None = None
        while not self._stopped.wait(_TICK_SECONDS):
            self._missed_ticks += 1
            missed = self._missed_ticks
            if missed == _TICKS_UNTIL_HUNG:
                for consumer in self._consumers:
                    connection = consumer.connection
                    consumer.channel.force_disconnect()
                    self._closed_connections[consumer] = connection
                log.warning(
                    "The event loop is blocked, so this worker takes no tasks. Move blocking calls into a "
                    "plain `def` function, and run that function as a step."
                )
            self.is_hung = missed >= _TICKS_UNTIL_HUNG
            # The requests run in another thread, so that a slow server cannot delay the ticks.
            if missed % _TICKS_PER_RENEWAL == 0 and not (renewal_thread and renewal_thread.is_alive()):
                renewal_thread = threading.Thread(
                    target=self._maintain_claims, name="muster-renewals", daemon=True
                )
                renewal_thread.start()

    def _maintain_claims(self) -> None:
        with httpx.Client(**self._api.http_options(), headers=self._api.headers) as http:
            for consumer in self._consumers:
                if self.is_hung and (connection := self._closed_connections.get(consumer)):
                    with suppress(httpx.HTTPError):
                        http.post(RELEASE_UNBEGUN_PATH, json=consumer.release_request(connection))
                for attempt in list(consumer.attempts):
                    if self._missed_ticks >= _TICKS_PER_RENEWAL and not attempt.stop.is_abandoned:
                        with suppress(httpx.HTTPError):
                            self._maintain_claim(http, attempt, consumer.registration.timeout_ms)

    def _maintain_claim(self, http: httpx.Client, attempt: Attempt, timeout_ms: int | None) -> None:
        path = path_of("tasks", attempt.task["id"])
        claim = attempt.claim
        if self.is_hung and not attempt.stop.has_started:
            _abandon(attempt, "lost")
            http.post(f"{path}/release", json={**claim, "delay_ms": 0, "reason": "the worker is blocked"})
        elif self.is_hung and timeout_ms and time.monotonic() > attempt.stop.timeout_at:
            _abandon(attempt, "timed_out")
            http.put(
                f"{path}/fail",
                json={**claim, "error": describe_error(timeout_error(timeout_ms)), "retry": True},
            )
        elif (response := http.post(f"{path}/renew", json=claim)).is_client_error:
            refusal = self._api.error_from_response(response)
            if refusal.code in CLAIM_ENDED_CODES:
                _abandon(attempt, to_stop_reason(refusal.details.get("status")))


def _abandon(attempt: Attempt, reason: StopReason) -> None:
    """Stops an attempt while the event loop is blocked.

    The stop reason is set at once, so that the code that blocks the loop can read it. The attempt itself ends
    when the loop runs again.
    """
    attempt.stop.is_abandoned = True
    # The loop is closed if the worker has ended meanwhile.
    with suppress(RuntimeError):
        attempt.loop.call_soon_threadsafe(functools.partial(attempt.end, reason, is_lost=True))
    attempt.stop.mark_ended(reason)
