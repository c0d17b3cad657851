"""Turns the frames of a subscription's successive connections into events, without I/O.

A channel with history numbers its messages. The subscription's *position* is the number of the last message that it
has received, and each new connection starts after that position. Wherever the frames do not prove that nothing was
missed, the subscription reports a *gap*.
"""

import re
from dataclasses import dataclass

from .._rest.realtime import peer_of
from .._shared.channels import ChannelEvent, Gap, GapReason, Peer
from .._shared.values import Object, without_none

_GAP_CAUSES: dict[GapReason, str] = {
    "no_history": (
        "it cannot read earlier messages. Enable history with `muster app namespace`, and subscribe without "
        "a group or a pattern"
    ),
    "expired": "the channel's history no longer has them",
    "direct": "a connection was lost, and direct messages are not stored",
}
_ESCAPED_CHARACTER = re.compile(r"\\.")


@dataclass(frozen=True)
class SubscribeOptions:
    channel: str
    since: int | None = None
    last: int = 0
    group: str | None = None
    presence: bool = False
    direct: bool = False
    gaps: bool = False


class Resumption:
    def __init__(self, options: SubscribeOptions) -> None:
        self._options = options
        is_pattern = "*" in _ESCAPED_CHARACTER.sub("", options.channel)
        # A group and a pattern cannot ask for earlier messages, so they have no position.
        self._can_resume = options.group is None and not is_pattern
        self._position = options.since if self._can_resume else None
        # Whether the next message may be any number of messages after the position.
        self._may_skip = False
        self.has_subscribed = False
        self._own_peer_id = ""
        # The peers that were reported as joined, by peer id.
        self._peers: dict[str, Peer] = {}
        # Whether the next presence frame is the first of its connection, which lists all peers.
        self._awaits_all_peers = True

    def subscribe_frame(self) -> Object:
        """Returns the frame with which the next connection subscribes."""
        frame: Object = {
            "type": "subscribe",
            "channel": self._options.channel,
            "requestId": "1",
            "includeSenderMetadata": True,
        }
        if not self._can_resume:
            # The server rejects the options that do not fit a group or a pattern.
            options = self._options
            frame |= without_none(group=options.group, since=options.since, last=options.last or None)
        elif self._position is not None:
            frame["since"] = self._position
        else:
            # Without `since` or `last`, the server would use a position that all processes of the agent share.
            frame["last"] = self._requested_last()
        return frame

    def _requested_last(self) -> int:
        return 0 if self.has_subscribed else self._options.last

    def apply(self, frame: Object) -> list[ChannelEvent]:
        """Returns the events that a frame causes."""
        match frame["type"]:
            case "welcome":
                self._own_peer_id = frame["peerId"]
                self._awaits_all_peers = True
            case "ack":
                reason = self._on_ack(frame)
                self.has_subscribed = True
                if reason:
                    return [self._gap(reason)]
            case "gap" if frame["channels"]:
                return [self._gap("no_history")]
            case "gap" if self._options.direct:
                return [self._gap("direct")]
            case "message":
                return self._on_message(frame)
            case "direct" if self._options.direct:
                metadata = frame.get("fromMetadata") or {}
                return [
                    {"type": "direct", "sender": frame["from"], "metadata": metadata, "data": frame["data"]}
                ]
            case "presence" if self._options.presence:
                return self._on_presence(frame)
        return []

    def _on_ack(self, ack: Object) -> GapReason | None:
        is_reconnect = self.has_subscribed
        is_incomplete = ack.get("recovered") is False
        newest_seq: int | None = ack.get("seq")

        # The server answers with the number 0 and `recovered: false` if there is no history.
        if not self._can_resume or newest_seq is None or (newest_seq == 0 and is_incomplete):
            self._position = None
            wants_history = self._options.since is not None or self._options.last > 0
            return "no_history" if is_reconnect or wants_history else None

        if self._position is None:
            # The history may hold fewer messages than `last` has asked for.
            last = self._requested_last()
            self._position = max(0, newest_seq - last)
            self._may_skip = last > 0
            return "no_history" if is_reconnect else None

        self._may_skip = is_incomplete
        if is_incomplete:
            self._position = min(self._position, newest_seq)
            return "expired"
        return "direct" if is_reconnect and self._options.direct else None

    def _on_message(self, frame: Object) -> list[ChannelEvent]:
        events: list[ChannelEvent] = []
        seq: int | None = frame.get("seq")
        if seq is not None and self._position is not None:
            # The server never repeats a message, so a lower number means that the channel has started to
            # count again.
            has_skipped = seq > self._position + 1 and not self._may_skip
            if seq <= self._position or has_skipped:
                events.append(self._gap("expired"))
        self._position = seq if self._can_resume else None
        self._may_skip = False

        events.append(
            {
                "type": "message",
                "channel": frame["channel"],
                "sender": frame["from"],
                "metadata": frame.get("fromMetadata") or {},
                "data": frame["data"],
                "seq": seq,
            }
        )
        return events

    def _on_presence(self, frame: Object) -> list[ChannelEvent]:
        if self._awaits_all_peers:
            present_ids = {listed["peerId"] for listed in frame["joined"]}
            left_ids = [id for id in self._peers if id not in present_ids]
        else:
            left_ids = [listed["peerId"] for listed in frame["left"]]
        self._awaits_all_peers = False

        events: list[ChannelEvent] = []
        for id in left_ids:
            if id in self._peers:
                events.append({"type": "left", "peer": self._peers.pop(id)})

        for listed in frame["joined"]:
            peer = peer_of(listed)
            known = self._peers.get(peer["id"])
            # The server omits the metadata from a very large list.
            is_unchanged = known is not None and (known == peer or "metadata" not in listed)
            if not is_unchanged and peer["id"] != self._own_peer_id:
                self._peers[peer["id"]] = peer
                events.append({"type": "joined", "peer": peer})
        return events

    def _gap(self, reason: GapReason) -> Gap:
        cause = _GAP_CAUSES[reason]
        message = f"The subscription to {self._options.channel} may have missed messages, because {cause}."
        return {"type": "gap", "reason": reason, "message": message}
