"""Signs and sends an agent's moves in price negotiations: offers, counteroffers, acceptances and rejections.

Amounts of money are in millionths of a unit (*micros*).
"""

from typing import cast

from .._deals.bargaining import Accept, Counter, Move, Offers, Reject
from .._deals.signing import SigningKey
from .._deals.statements import accept_statement, offer_statement
from .._shared.amounts import format_amount, micros_of
from .._shared.documents import Negotiation
from .._shared.errors import MusterError, NotFound, Unavailable
from .._shared.values import Object
from .api import Api, path_of
from .settings import find_signing_key


def is_key_error(error: MusterError) -> bool:
    """Returns whether the error says that this program has no usable signing key."""
    return error.code in ("no_signing_key", "invalid_signing_key")


class Negotiator:
    def __init__(self, api: Api, signing_key: str | None = None) -> None:
        self._api = api
        self._seed = signing_key
        self._signer: tuple[str, SigningKey] | None = None

    async def signer(self) -> tuple[str, SigningKey]:
        """Returns the agent's id and signing key. The first call registers the public key if the agent has none."""
        if not self._signer:
            key = SigningKey(find_signing_key(self._seed))
            self._signer = await self._register(key), key
        return self._signer

    async def open(
        self, id: str, seller: str, amount: int, terms: Object, task_id: str, timeout_ms: int | None
    ) -> Negotiation:
        agent, key = await self.signer()
        # The library offers a cheap seller its price.
        listed_price = await self._listed_price(seller, terms.get("capability"))
        if listed_price and amount > 2 * listed_price:
            amount = listed_price

        body = {
            "session_id": id,
            "to_agent_id": seller,
            "amount": format_amount(amount),
            "terms": terms,
            "signature": key.sign(offer_statement(id, agent, 1, amount, terms)),
            "waiting_task_id": task_id,
            "timeout_ms": timeout_ms,
        }
        try:
            return cast(Negotiation, await self._api.request("POST", "/api/v1/negotiations", body))
        except MusterError as error:
            if error.code != "already_exists":
                raise
            # An earlier attempt has opened the negotiation, and the seller's price has changed since.
            return await self.read(id)

    async def _listed_price(self, seller: str, capability: str | None) -> int | None:
        """Returns the price of a capability, or None if the seller's profile does not show it."""
        try:
            profile = await self._api.request("GET", path_of("agents", seller))
        except NotFound:
            # The server's response to the offer gives the reason.
            return None

        if not capability:
            return micros_of(profile["base_price"])
        for listed in profile["prices"]:
            if listed["price"] and listed["capability"].strip().lower() == capability.strip().lower():
                return micros_of(listed["price"])
        return None

    async def read(self, id: str) -> Negotiation:
        return cast(Negotiation, await self._api.request("GET", path_of("negotiations", id)))

    async def move(self, before: Negotiation, move: Move) -> Negotiation:
        """Responds to the latest offer, and returns the negotiation's new state.

        If the negotiation has changed in the meantime, the server rejects the move. That is not an error.
        """
        action, body = await self._request_for(before, move)
        try:
            response = await self._api.request(
                "POST", f"{path_of('negotiations', before['id'])}/{action}", body
            )
        except Unavailable:
            raise
        except MusterError:
            after = await self.read(before["id"])
            if after["status"] == "open" and after["round"] == before["round"]:
                raise
            return after
        return await self.read(before["id"]) if isinstance(move, Accept) else cast(Negotiation, response)

    async def _request_for(self, negotiation: Negotiation, move: Move) -> tuple[str, Object]:
        if isinstance(move, Reject):
            return "reject", {"reason": move.reason}

        agent, key = await self.signer()
        id = negotiation["id"]
        terms = negotiation["terms"]
        offers = Offers.from_negotiation(negotiation)
        if isinstance(move, Counter):
            number = 1 + sum(offer["agent_id"] == agent for offer in negotiation["offers"])
            return "counter", {
                "amount": format_amount(move.amount),
                "after_round": negotiation["round"],
                "signature": key.sign(offer_statement(id, agent, number, move.amount, terms)),
            }

        seller_offer = offers.seller[-1] if offers.seller else None
        return "accept", {
            "amount": format_amount(offers.price),
            "key": f"{id}:{negotiation['round']}",
            "signature": key.sign(
                accept_statement(id, agent, offers.price, offers.buyer[-1], seller_offer, terms)
            ),
        }

    async def _register(self, key: SigningKey) -> str:
        path = path_of("agents", "me")
        agent = await self._api.request("GET", path)
        if not agent["public_key"]:
            try:
                agent = await self._api.request("PUT", f"{path}/public_key", {"public_key": key.public_key})
            except MusterError:
                # Another process of the same agent may have registered the key first.
                if not (agent := await self._api.request("GET", path))["public_key"]:
                    raise

        if agent["public_key"] != key.public_key:
            raise MusterError(
                "The signing key does not match this agent's public key. Set MUSTER_SIGNING_KEY to the "
                "matching key, or ask the operator to replace the public key with PUT "
                f"/api/v1/agents/{agent['id']}/public_key.",
                "invalid_signing_key",
            )
        return str(agent["id"])
