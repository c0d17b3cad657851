"""Manages the test kit's agents and balances, and the negotiations and votes that their tasks wait for.

Balances are changed through the server's admin API. Amounts of money are in millionths of a unit (*micros*).
"""

import secrets
import uuid
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .._client.sync_client import Client
from .._rest.api import Api, path_of
from .._shared.amounts import format_amount, micros_of
from .._shared.errors import NotFound
from .._shared.loops import background_loop as _loop
from .._shared.threads import block_on
from .._shared.values import Object, timestamp_ms


@dataclass(frozen=True)
class TestAgent:
    """An agent in a separate account, created by `TestServer.agent`."""

    # This keeps pytest from collecting the class as a test.
    __test__ = False

    id: str
    did: str
    client: Client = field(compare=False, repr=False)
    """A client that acts as this agent."""
    env: dict[str, str] = field(compare=False, repr=False)
    """Environment variables with the node's URL and this agent's keys.

    Pass the variables in `env` to any subprocess that your test starts.
    """


class _Account(NamedTuple):
    kind: str
    id: str
    name: str


class Ledger(NamedTuple):
    """Balances, or their changes, in millionths."""

    available: dict[_Account, int]
    escrow: int

    def since(self, before: "Ledger") -> "Ledger":
        accounts = sorted({*self.available, *before.available})
        changes = {}
        for account in accounts:
            if change := self.available.get(account, 0) - before.available.get(account, 0):
                changes[account] = change
        return Ledger(changes, self.escrow - before.escrow)

    def __str__(self) -> str:
        changes = (
            f"{account.name} {'-' if change < 0 else '+'}{format_amount(abs(change))}"
            for account, change in self.available.items()
        )
        return f"({', '.join(changes) or 'none'})"


def _request(api: Api, method: str, path: str, body: Object | None = None) -> Any:
    return block_on(_loop(), api.request(method, path, body))


class Market:
    def __init__(self, operator: Api) -> None:
        self._operator = operator
        self._names: set[str] = set()
        # The clients by API key.
        self._clients: dict[str, Client] = {}

    def client(self, key: str) -> Client:
        if key not in self._clients:
            self._clients[key] = Client(self._operator.url, key)
        return self._clients[key]

    def close(self) -> None:
        for client in self._clients.values():
            client.close()

    def id_of(self, key: str) -> str:
        return str(_request(self._api(key), "GET", "/api/v1/agents/me")["id"])

    def open_to_everybody(self, key: str) -> None:
        """Makes an agent visible to everybody, because `muster dev` hides its agents.

        Only an agent's owner may change this, so the request is sent as the owner.
        """
        agent = _request(self._api(key), "GET", "/api/v1/agents/me")
        audiences = {"visible_to": "everybody", "takes_work_from": "everybody"}
        if not audiences.items() <= agent.items():
            _request(self._as_owner(agent["owner_user_id"]), "PUT", path_of("agents", agent["id"]), audiences)

    def add_agent(self, name: str, did: str | None) -> TestAgent:
        if name in self._names:
            raise ValueError(f"there is already an agent named {name!r}")

        self._names.add(name)
        owner = _request(self._operator, "POST", "/api/v1/admin/users", {"name": name})
        did = did or f"did:test:{uuid.uuid4()}"
        fields = {"name": name, "did": did, "capabilities": [], "pricing_model": "fixed", "base_price": "0"}
        created = _request(self._as_owner(owner["id"]), "POST", "/api/v1/agents", {"agent": fields})
        key = created["api_key"]
        env = {
            "MUSTER_URL": self._operator.url,
            "MUSTER_KEY": key,
            "MUSTER_CLIENT_KEY": key,
            "MUSTER_SIGNING_KEY": secrets.token_hex(32),
        }
        return TestAgent(created["agent"]["id"], did, self.client(key), env)

    def credit(self, id: str, micros: int, kind: str = "agent") -> None:
        """Adds an amount to a balance. A negative amount is debited."""
        if micros:
            body = {f"{kind}_id": id, "amount": format_amount(abs(micros)), "reference": uuid.uuid4().hex}
            _request(
                self._operator, "POST", f"/api/v1/admin/ledger/{'credit' if micros > 0 else 'debit'}", body
            )

    def ledger(self) -> Ledger:
        rows = block_on(_loop(), self._operator.items("/api/v1/admin/ledger/balances"))
        available = {
            _Account(*map(row["account"].get, _Account._fields)): micros_of(row["available"]) for row in rows
        }
        return Ledger(available, sum(micros_of(row["held"]) for row in rows))

    def undo(self, changes: Ledger) -> None:
        for account, change in changes.available.items():
            self.credit(account.id, -change, account.kind)

    def next_event_ms(self, key: str, deal: str) -> int:
        """Returns when a negotiation or a vote will time out, which wakes the task that opened it.

        Returns 0 if that task is about to be woken anyway.
        """
        api = self._api(key)
        try:
            negotiation = _request(api, "GET", path_of("negotiations", deal))
        except NotFound:
            votes = [vote for team in block_on(_loop(), api.items("/api/v1/teams")) for vote in team["votes"]]
            return next((timestamp_ms(vote["closes_at"]) for vote in votes if vote["vote_id"] == deal), 0)
        is_unanswered = negotiation["offers"][-1]["agent_id"] == negotiation["opened_by"]
        return (
            timestamp_ms(negotiation["expires_at"])
            if negotiation["status"] == "open" and is_unanswered
            else 0
        )

    def _as_owner(self, user: str) -> Api:
        return self._api(_request(self._operator, "POST", f"/api/v1/admin/users/{user}/tokens", {})["token"])

    def _api(self, key: str) -> Api:
        return self.client(key)._client._api
