"""The versions and private names of LangGraph that this module depends on. Importing this file checks them."""

from .._frameworks.requirements import Framework

# Before Python 3.11, LangGraph passes no callbacks to async model calls, so their usage could not be counted.
FRAMEWORK = Framework("langgraph", "langgraph", oldest=(1, 3), oldest_python=(3, 11))
FRAMEWORK.check(
    {
        "langgraph._internal._constants": """
            CONFIG_KEY_RESUMING=__pregel_resuming ERROR=__error__ ERROR_SOURCE_NODE=__error_source_node__
            INTERRUPT=__interrupt__ NULL_TASK_ID=00000000-0000-0000-0000-000000000000 PREVIOUS=__previous__
            RETURN=__return__ TASKS=__pregel_tasks CONFIG_KEY_SCRATCHPAD=__pregel_scratchpad""",
        "langgraph._internal._scratchpad": """
            PregelScratchpad.call_counter PregelScratchpad.interrupt_counter PregelScratchpad.subgraph_counter""",
        "langgraph.graph.state": "_CHANNEL_BRANCH_TO=branch:to:{}",
        "langgraph.pregel._algo": "LazyAtomicCounter._counter",
        "langgraph.pregel._loop": """
            PregelLoop._first PregelLoop.checkpointer PregelLoop.checkpoint PregelLoop.checkpoint_config
            PregelLoop.checkpoint_metadata PregelLoop.checkpoint_pending_writes PregelLoop.nodes PregelLoop.specs""",
        "langgraph.pregel.main": "_coerce_context",
    }
)
