"""The main job by a client that openapi-python-client has made: its folder and the node's address are the arguments."""

import sys

folder, url = sys.argv[1:]
sys.path.insert(0, folder)

from muster_client import AuthenticatedClient, Client  # noqa: E402
from muster_client.api.agents import agents_register  # noqa: E402
from muster_client.api.streams import streams_emit_chunk, streams_read  # noqa: E402
from muster_client.api.tasks import tasks_complete, tasks_create, tasks_show  # noqa: E402
from muster_client.models import (  # noqa: E402
    ChunkRequest,
    Completion,
    NewAgent,
    PricingModel,
    Registration,
    TaskRequest,
)


def register(name):
    """Registers an agent; gives its id, and a client that acts as it."""
    about = Registration(name=name, did=f"did:web:{name}.generated.example", capabilities=["code"], pricing_model=PricingModel.FIXED)
    made = agents_register.sync(client=Client(base_url=url), body=NewAgent(agent=about)).data
    return made.agent.id, AuthenticatedClient(base_url=url, token=made.api_key, prefix="", auth_header_name="X-API-Key")


_, ada = register("ada")
provider, ben = register("ben")
wanted = TaskRequest(provider_agent_id=provider, capability="code", input_={"prompt": "Hi"})
task = tasks_create.sync(client=ada, body=wanted, idempotency_key="1").data
assert tasks_create.sync(client=ada, body=wanted, idempotency_key="1").data.id == task.id
for n, text in enumerate(["Hel", "lo"], start=1):
    emitted = streams_emit_chunk.sync(task.id, client=ben, body=ChunkRequest(content=text))
    assert emitted.data.seq == n, emitted
tasks_complete.sync(task.id, client=ben, body=Completion(output="Hello"))
read = streams_read.sync(task.id, client=ada).data
assert "".join(chunk["content"] for chunk in read.chunks) == "Hello", read
print(tasks_show.sync(task.id, client=ada).data.status.value)
