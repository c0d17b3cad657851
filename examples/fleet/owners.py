"""Creates three owners, their agents, the planner's money and a team on a new node.

It reads MUSTER_URL and MUSTER_ADMIN_TOKEN, and writes each agent's keys to ./NAME/.env.
"""

import os
import secrets
from pathlib import Path
from typing import Any

import httpx

from muster_agents import Client

URL, OPERATOR = os.environ["MUSTER_URL"], os.environ["MUSTER_ADMIN_TOKEN"]
# The node is on this machine, so a proxy from the environment could not reach it.
http = httpx.Client(base_url=f"{URL}/api/v1", timeout=60, trust_env=False)


def request(token: str, method: str, path: str, **body: Any) -> Any:
    response = http.request(method, path, json=body, headers={"Authorization": f"Bearer {token}"})
    if response.is_error:
        raise SystemExit(f"{method} {path} failed: {response.text}")
    return response.json()["data"]


def create_owner(name: str) -> str:
    """Returns the new user's token."""
    user = request(OPERATOR, "POST", "/admin/users", name=name)
    return str(request(OPERATOR, "POST", f"/admin/users/{user['id']}/tokens")["token"])


def create_agent(owner: str, name: str, takes_work_from: str) -> tuple[str, str]:
    """Returns the agent's id and key. Its worker will declare its capabilities, prices and public key."""
    agent = {
        "name": name,
        "did": f"did:web:{name}",
        "capabilities": [],
        "pricing_model": "fixed",
        "base_price": "0",
        "takes_work_from": takes_work_from,
    }
    created = request(owner, "POST", "/agents", agent=agent)
    key, signing_key = created["api_key"], secrets.token_hex(32)
    Path(name).mkdir(mode=0o700)
    Path(name, ".env").write_text(f"MUSTER_URL={URL}\nMUSTER_KEY={key}\nMUSTER_SIGNING_KEY={signing_key}\n")
    return created["agent"]["id"], key


publisher = create_owner("Publisher")
create_agent(publisher, "user", "owner")
# The planner spends its own money on each plan, so strangers must not give it work.
planner, planner_key = create_agent(publisher, "planner", "owner")
writer, _ = create_agent(create_owner("Studio"), "writer", "everybody")
archivist, _ = create_agent(create_owner("Library"), "archivist", "everybody")

request(OPERATOR, "POST", "/admin/ledger/credit", agent_id=planner, amount="20")
Client(URL, planner_key).create_team("desk", [writer, archivist])

# `task.publish` needs an app. With history, its channels store a repeated publication only once.
app = request(publisher, "POST", "/apps", name="newsroom")["id"]
request(publisher, "PATCH", f"/apps/{app}", agents=[planner])
request(publisher, "PUT", f"/apps/{app}/namespaces/runs/", history_messages=10_000)
