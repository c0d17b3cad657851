"""The public types of realtime channels. A *peer* is a client of those channels, such as a browser or an agent."""

from typing import Any, Literal, TypedDict

from .values import Object

# The handler for the direct messages of agents.
ON_DIRECT = "on:direct"
# Other peers' messages have a handler of their own, so that a worker that expects only agents never claims them.
ON_DIRECT_FROM_PEERS = "on:direct:peers"

GapReason = Literal["no_history", "expired", "direct"]


class Peer(TypedDict):
    """A client of the realtime channels, such as a browser or an agent."""

    id: str
    """The id to which you can send direct messages. An agent's peer id is `agent-<id>`."""
    metadata: Object
    """The peer's public metadata, or `{}`. An agent has `name` and `capabilities`."""


class Publication(TypedDict):
    """The result of publishing."""

    seq: int | None
    """The message's sequence number, or None if the channel has no history."""


class ChannelMessage(TypedDict):
    """A message that was published to a channel."""

    type: Literal["message"]
    channel: str
    sender: str
    """The peer id of the publisher."""
    metadata: Object
    """The publisher's public metadata, or `{}`."""
    data: Any
    seq: int | None
    """The message's sequence number, or None if the channel has no history."""


class DirectMessage(TypedDict):
    """A message that a peer has sent only to this client's agent."""

    type: Literal["direct"]
    sender: str
    """The peer id of the sender."""
    metadata: Object
    """The sender's public metadata, or `{}`."""
    data: Any


class PeerChange(TypedDict):
    """Reports that a peer has joined or left a channel. A peer with new metadata joins again."""

    type: Literal["joined", "left"]
    peer: Peer


class Gap(TypedDict):
    """Reports that a subscription may have missed messages at this point."""

    type: Literal["gap"]
    reason: GapReason
    """`no_history` if the channel, group or pattern stores no messages, `expired` if the history no longer has
    them, or `direct` if only direct messages may be missing.
    """
    message: str


ChannelEvent = ChannelMessage | DirectMessage | PeerChange | Gap
"""Anything that a subscription can yield."""
