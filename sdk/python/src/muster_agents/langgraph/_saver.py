"""The LangGraph checkpointer for a task.

It keeps checkpoints in memory, and also describes each change as a JSON *row*. The task's steps record the
rows, and a replay applies them again to rebuild the checkpoints.

A row contains either a checkpoint or a node's writes. Values are stored separately in `Pieces`, which
deduplicates their bytes. In place of a value, a row has a *reference*: the name of the serialization format,
and the value's id in `Pieces`.
"""

import copy
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import wraps
from typing import Any, Protocol

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde import types as serde_types
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.pregel._loop import PregelLoop

from .._frameworks.model_usage import current_meter
from .._frameworks.state_files import StateFiles
from ._agent_requests import mark_agent_requests
from ._pieces import Pieces
from ._records import Row, SavedRows

Writes = Sequence[tuple[str, Any]]

_BY_REFERENCE = "muster"
# LangGraph stores a delta channel as an initial value plus the later writes. The initial value is saved under
# this channel version. LangGraph never generates this version, so there can be no collision.
_SEED_VERSION = "0"

_original_first = PregelLoop._first


class SaverListener(Protocol):
    """Is notified of the checkpointer's activity. Its methods can be called in any thread."""

    def on_load(self, config: RunnableConfig, saved: CheckpointTuple) -> CheckpointTuple: ...

    def on_begin(self, loop: PregelLoop) -> None: ...

    def on_checkpoint(self, config: RunnableConfig, row: Row) -> None: ...

    def on_writes(self, row: Row, writes: Writes) -> None: ...


@dataclass(frozen=True)
class _StoredReference:
    """A reference to a stored value that does not have to be deserialized yet."""

    reference: str


@dataclass
class _Serializer:
    """Lets `InMemorySaver` store references instead of bytes."""

    inner: SerializerProtocol
    pieces: Pieces
    is_lazy: bool = False
    files: StateFiles | None = None

    def store(self, value: Any) -> str:
        if isinstance(value, _StoredReference):
            return value.reference
        format, data = self.inner.dumps_typed(self.files.stripped(value) if self.files else value)
        return f"{format} {self.pieces.add(bytes(data), format == 'msgpack')}"

    def read(self, reference: str) -> Any:
        format, _, id = reference.rpartition(" ")
        value = self.inner.loads_typed((format, self.pieces.read(id)))
        return self.files.restored(value) if self.files else value

    def dumps_typed(self, obj: Any) -> tuple[str, bytes]:
        if isinstance(obj, _StoredReference):
            return _BY_REFERENCE, obj.reference.encode()
        return self.inner.dumps_typed(obj)

    def loads_typed(self, data: tuple[str, bytes]) -> Any:
        if data[0] != _BY_REFERENCE:
            return self.inner.loads_typed(data)
        return _StoredReference(data[1].decode()) if self.is_lazy else self.read(data[1].decode())


class Saver(InMemorySaver):
    """An in-memory checkpointer that also reports each change as a row.

    The rows of the main `thread` omit the thread id, so that a retry or a later turn can use a different id.
    """

    def __init__(self, thread: str, serde: SerializerProtocol | None = None) -> None:
        self.pieces = Pieces()
        self.values = _Serializer(serde or BaseCheckpointSaver.serde, self.pieces)
        super().__init__(serde=self.values)
        self.thread = thread
        self.listener: SaverListener | None = None
        # The id of the latest checkpoint, by thread and namespace. The latest checkpoint may not have the
        # highest id, because the ids come from the clocks of several workers.
        self._latest_ids: dict[tuple[str, str], str] = {}

    def with_allowlist(self, extra_allowlist: Collection[tuple[str, ...]]) -> "Saver":
        self.values.inner = InMemorySaver(serde=self.values.inner).with_allowlist(extra_allowlist).serde
        return self

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        configurable = config["configurable"]
        thread = configurable["thread_id"]
        ns = configurable.get("checkpoint_ns", "")
        id = configurable.get("checkpoint_id") or self._latest_ids.get((thread, ns))
        saved = super().get_tuple(_address(thread, ns, id))
        return self.listener.on_load(config, saved) if saved and self.listener else saved

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        row = self._checkpoint_row(
            config, checkpoint, get_checkpoint_metadata(config, metadata), new_versions
        )
        address = self._put_checkpoint(row)
        if self.listener:
            self.listener.on_checkpoint(config, row)
        return address

    def put_writes(self, config: RunnableConfig, writes: Writes, task_id: str, task_path: str = "") -> None:
        row = self._writes_row(config, writes, task_id, task_path)
        self._put_writes(row)
        if self.listener:
            self.listener.on_writes(row, writes)

    def delete_thread(self, thread_id: str) -> None:
        super().delete_thread(thread_id)
        self._latest_ids = {key: id for key, id in self._latest_ids.items() if key[0] != thread_id}

    def load(self, stored: SavedRows) -> None:
        """Applies the `rows` and `pieces` of a step result or of an earlier turn's state."""
        self.pieces.load(stored.get("pieces", ()))
        for row in stored.get("rows", ()):
            if "checkpoint" in row:
                self._put_checkpoint(row)
            else:
                self._put_writes(row)

    def compact(self) -> SavedRows:
        """Returns the state to save for the next turn.

        It has the graph's latest checkpoint, and the latest checkpoint of each subgraph that keeps its state
        between runs.
        """
        reader = copy.copy(self)
        reader.serde = replace(self.values, is_lazy=True)
        reader.listener = None
        # A namespace with a colon contains a node's id, and belongs to a subgraph that keeps no state between
        # runs.
        persistent_namespaces = [ns for ns in self.storage[self.thread] if ":" not in ns]
        rows = [row for ns in persistent_namespaces for row in reader._latest_rows(ns)]
        ids = (reference.rpartition(" ")[2] for row in rows for reference in _references_in(row))
        return {"rows": rows, "pieces": self.pieces.needed_by(ids)}

    def _latest_rows(self, ns: str) -> Iterator[Row]:
        if not (saved := self.get_tuple(_address(self.thread, ns))):
            return

        checkpoint = saved.checkpoint
        parent = _address(self.thread, ns)
        counted = saved.metadata.get("counters_since_delta_snapshot", {})
        if saved.parent_config and (deltas := sorted(counted.keys() - checkpoint["channel_values"].keys())):
            # LangGraph rebuilds a delta channel from an earlier value and the writes since then, which are
            # spread over earlier checkpoints. Those checkpoints are not saved, so collect the value and the
            # writes in one artificial parent checkpoint.
            histories = self.get_delta_channel_history(config=saved.config, channels=deltas)
            seeds = {name: history["seed"] for name, history in histories.items() if "seed" in history}
            ancestor = checkpoint.copy()
            ancestor["id"] = saved.parent_config["configurable"]["checkpoint_id"]
            ancestor["channel_values"] = seeds
            ancestor["channel_versions"] = dict.fromkeys(seeds, _SEED_VERSION)
            yield self._full_checkpoint_row(parent, ancestor, {})
            parent = saved.parent_config
            writes = [(name, value) for history in histories.values() for _, name, value in history["writes"]]
            yield self._writes_row(parent, writes, ancestor["id"], "")
        yield self._full_checkpoint_row(parent, checkpoint, saved.metadata)

    def _full_checkpoint_row(
        self, parent: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata
    ) -> Row:
        values = checkpoint["channel_values"]
        for name, value in values.items():
            if _is_transcript(value):
                entries = self.get_transcript(config=parent, ref=value).entries
                values[name] = serde_types._TranscriptWrite(value.transcript_id, 0, value.head, entries)
        return self._checkpoint_row(parent, checkpoint, metadata, checkpoint["channel_versions"])

    def _row(self, config: RunnableConfig) -> Row:
        configurable = config["configurable"]
        row: Row = {"ns": configurable.get("checkpoint_ns", ""), "at": configurable.get("checkpoint_id")}
        return (
            row if configurable["thread_id"] == self.thread else {**row, "thread": configurable["thread_id"]}
        )

    def _address_of(self, row: Row) -> RunnableConfig:
        return _address(row.get("thread", self.thread), row["ns"], row["at"])

    def _checkpoint_row(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> Row:
        store = self.values.store
        row = self._row(config)
        row["checkpoint"] = store([{**checkpoint, "channel_values": {}}, metadata, new_versions])
        row["values"] = {}
        for name, value in checkpoint["channel_values"].items():
            if name in new_versions and _is_transcript(value):
                entries = [[entry.seq, entry.message_id, entry.value] for entry in value.entries]
                row.setdefault("transcripts", {})[name] = store({**value._asdict(), "entries": entries})
            elif name in new_versions:
                row["values"][name] = store(value)
        return {**row, "is_input": True} if metadata.get("source") == "input" else row

    def _put_checkpoint(self, row: Row) -> RunnableConfig:
        checkpoint, metadata, new_versions = self.values.read(row["checkpoint"])
        values = checkpoint["channel_values"]
        values.update((name, _StoredReference(reference)) for name, reference in row["values"].items())
        for name, reference in row.get("transcripts", {}).items():
            fields = self.values.read(reference)
            entries = [serde_types._TranscriptEntry(*entry) for entry in fields["entries"]]
            values[name] = serde_types._TranscriptWrite(**{**fields, "entries": entries})
        address = super().put(self._address_of(row), checkpoint, metadata, new_versions)
        self._latest_ids[row.get("thread", self.thread), row["ns"]] = checkpoint["id"]
        return address

    def _writes_row(self, config: RunnableConfig, writes: Writes, task_id: str, task_path: str) -> Row:
        references = [[channel, self.values.store(value)] for channel, value in writes]
        return {**self._row(config), "task": task_id, "path": task_path, "writes": references}

    def _put_writes(self, row: Row) -> None:
        writes = [(channel, _StoredReference(reference)) for channel, reference in row["writes"]]
        super().put_writes(self._address_of(row), writes, row["task"], row["path"])


def _address(thread: str, ns: str, checkpoint_id: str | None = None) -> RunnableConfig:
    return {"configurable": {"thread_id": thread, "checkpoint_ns": ns, "checkpoint_id": checkpoint_id}}


def _is_transcript(value: Any) -> bool:
    """Returns whether a value comes from LangGraph's `TranscriptChannel`.

    `isinstance` is not used, because the classes of these values are private, and some versions lack them.
    """
    return isinstance(value, tuple) and hasattr(value, "transcript_id")


def _references_in(row: Row) -> list[str]:
    if "writes" in row:
        return [reference for _, reference in row["writes"]]
    return [row["checkpoint"], *row["values"].values(), *row.get("transcripts", {}).values()]


@wraps(_original_first)
def _announced_first(loop: PregelLoop, *args: Any, **options: Any) -> Any:
    """Tells the adapter which graph has loaded a checkpoint. Outside `run`, this only calls the original method.

    The method is replaced for the whole process, because a node may create its subgraph as it runs, and LangGraph
    tells neither the checkpointer nor the callbacks which graph that is.
    """
    if current_meter.get(None):
        mark_agent_requests(loop)
    if isinstance(loop.checkpointer, Saver) and loop.checkpointer.listener:
        loop.checkpointer.listener.on_begin(loop)
    return _original_first(loop, *args, **options)


PregelLoop._first = _announced_first  # type: ignore[method-assign,assignment]
