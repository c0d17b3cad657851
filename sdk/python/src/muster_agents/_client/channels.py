"""The client's methods for realtime channels."""

import uuid
from typing import Any, overload

from .._rest import realtime
from .._rest.api import Api
from .._shared.channels import ChannelEvent, ChannelMessage, Peer, Publication
from .._shared.encoding import to_json
from .._shared.option_names import checks_option_names
from .resumption import SubscribeOptions
from .subscriptions import AsyncSubscription, subscribe


@checks_option_names
class ChannelClient:
    _api: Api

    async def publish(self, channel: str, data: Any) -> Publication:
        """Publishes data to a realtime channel. The client's agent must be bound to an app with `muster app bind`."""
        return await realtime.publish(self._api, channel, to_json(data), uuid.uuid4().hex)

    async def send_to_peer(self, peer: str, data: Any) -> None:
        """Sends a direct message to a peer, such as the `sender` of a channel's message.

        Raises `NotFound` if the peer is not connected.
        """
        await realtime.send_to_peer(self._api, peer, to_json(data), uuid.uuid4().hex)

    async def peers(self, channel: str) -> list[Peer]:
        """Returns the peers that are subscribed to a realtime channel."""
        return await realtime.peers(self._api, channel)

    @overload
    async def subscribe(
        self, channel: str, *, since: int | None = ..., last: int = ..., group: str | None = ...
    ) -> AsyncSubscription[ChannelMessage]: ...

    @overload
    async def subscribe(
        self,
        channel: str,
        *,
        since: int | None = ...,
        last: int = ...,
        group: str | None = ...,
        presence: bool = ...,
        direct: bool = ...,
        gaps: bool = ...,
    ) -> AsyncSubscription[ChannelEvent]: ...

    async def subscribe(
        self,
        channel: str,
        *,
        since: int | None = None,
        last: int = 0,
        group: str | None = None,
        presence: bool = False,
        direct: bool = False,
        gaps: bool = False,
    ) -> AsyncSubscription[ChannelEvent]:
        """Subscribes to a realtime channel or to a pattern of channels. Returns when the server has confirmed that.

        The subscription yields new messages. To start with stored messages, pass a sequence number as `since`, or a
        count as `last`. In a `group`, each message goes to only one member. `presence=True` also yields the other
        peers that join and leave, and `direct=True` also yields the direct messages to this client's agent.

        After a lost connection, the subscription continues after its last message. If it may have missed messages, for
        example because the channel has no history, it raises `MessagesMissed`. With `gaps=True`, it yields a `Gap`
        instead, and continues.
        """
        options = SubscribeOptions(
            channel, since=since, last=last, group=group, presence=presence, direct=direct, gaps=gaps
        )
        return await subscribe(self._api, options)
