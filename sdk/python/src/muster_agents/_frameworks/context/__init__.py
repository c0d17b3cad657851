"""Records what an agent's tools change in their context, and makes the same changes in a replay.

The *context* is what a framework passes to every tool, such as pydantic-ai's `deps`. A replay creates a new
context and skips the finished tools, so their changes would be missing.

    members     which objects are tracked, and how they are read and written
    opaque      reads buffers and the containers of libraries
    summaries   notices changes to queues, events and database sessions
    paused_code finds out whether the handler has run during a call
    variables   finds the handler's variables that a tool uses, which are tracked like a context
    credentials recognizes the values that must not be recorded
    snapshot    finds the edits since it last looked
    slots       separates the edits that parallel calls make to one value
    changes     the recorded form of a change, and the paths that lead to it
    tracker     attributes edits to calls, and restores recorded changes
    steps       connects the tracker to a step
"""
