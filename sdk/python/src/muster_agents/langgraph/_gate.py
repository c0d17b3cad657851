"""The *gate*, a callback handler that delays a node or a model call that begins in the worker's event loop.

LangChain calls it after `Callbacks`, which says what each run has to wait for.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler

from ._usage import ModelRequest

Wait = Callable[[], Coroutine[Any, Any, None]]


class Gate(BaseCallbackHandler):
    """If a node makes a synchronous call, LangChain blocks the worker's loop and runs these methods in another."""

    raise_error = True
    ignore_llm = ignore_agent = ignore_retriever = True

    def __init__(self) -> None:
        self.nodes: dict[UUID, Wait] = {}
        self.requests: dict[UUID, ModelRequest] = {}
        self.loop = asyncio.get_running_loop()

    async def on_chain_start(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        wait = self.nodes.pop(run_id, None)
        # A node's wait needs the worker's loop, so the nodes of a subgraph that blocks that loop begin at once.
        if wait and asyncio.get_running_loop() is self.loop:
            await wait()

    async def on_chat_model_start(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        if not (request := self.requests.pop(run_id, None)):
            return
        if asyncio.get_running_loop() is self.loop:
            await request.acquire()
        else:
            await request.acquire_while_blocking()


class CompletionGate(BaseCallbackHandler):
    """Passes a text completion to the gate. If any handler is inline, LangChain reports its start to no other."""

    run_inline = True
    raise_error = True
    ignore_chain = ignore_chat_model = ignore_agent = ignore_retriever = True

    def __init__(self, gate: Gate, callbacks: BaseCallbackHandler) -> None:
        self._gate = gate
        self._callbacks = callbacks

    async def on_llm_start(self, *args: Any, run_id: UUID, **kwargs: Any) -> None:
        # LangChain shuffles the handlers when it merges two configs, so `Callbacks` may not know the call yet.
        self._callbacks.on_llm_start(*args, run_id=run_id, **kwargs)
        await self._gate.on_chat_model_start(run_id=run_id)
