"""A model of what the server stores for one task."""

import json

from muster_agents._old_records.checkpoint import records_with_checkpoint
from muster_agents._replay.replay import Replay
from muster_agents._replay.scope import Operation


def over_the_wire(value):
    return json.loads(json.dumps(value, allow_nan=False))


def operation_of(name, digest="?", former_name=None):
    """A sleep, or a step without an id. `name` is as in its key, and the default digest is that of no arguments."""
    if not name.startswith("step:"):
        return Operation(name, "sleep")
    return Operation(name, "step", name.removeprefix("step:"), digest, "step", former_name)


def begin(replay, parent, operation, has_fixed_start=True):
    """Begins an operation without waiting for others with the same name."""
    scope = replay.enter(parent, operation, has_fixed_start)
    assert replay.assign_key(scope, has_waited=True)
    return scope


def complete(replay, scope, result):
    """Returns the commit's number."""
    assert replay.may_commit(scope)
    replay.finish(scope, {"status": "completed", "result": result})
    return replay.commit(scope, [scope.key])


class Server:
    def __init__(self):
        self.checkpoint = None
        # The step records, by number.
        self.records = {}
        # For each log line's id, its message and how often it was received.
        self.lines = {}
        self.text = ""
        self._final_chars = 0
        self._attempt = 0

    def claim(self):
        """A new attempt discards the output that is not permanent."""
        self.text = self.text[: self._final_chars]
        self._attempt += 1
        stored = over_the_wire([self.records[number] for number in sorted(self.records)])
        records = records_with_checkpoint(stored, self.checkpoint, self._attempt, 1)
        return Replay(records, self._attempt, lambda: 1)

    def retried(self):
        """The task that continues this one. It has the finished records, and an empty stream."""
        retry = Server()
        for number, record in self.records.items():
            if record["status"] in ("completed", "caught"):
                retry.records[number] = {**record, "attempt": 0}
                retry.records[number].pop("marks", None)
        return retry

    def results(self):
        return [record.get("result") for record in self.records.values()]

    def receive(self, outbox):
        """Stores and acknowledges the next request, and returns its fields."""
        if not outbox.backlog:
            return None
        action, request = over_the_wire(outbox.take())
        assert (action == "renew") == ("idempotency_key" not in request)
        self.text += request.get("content", "")
        if request.get("part") == {"type": "step"}:
            self._final_chars = len(self.text)
        self.records |= {record["number"]: record for record in request.get("records", [])}
        for line in request.get("logs", []):
            self.lines.setdefault(line["id"], [line["message"], 0])[1] += 1
        outbox.acknowledge()
        return request

    def drain(self, outbox):
        return list(iter(lambda: self.receive(outbox), None))
