"""Records what an agent's tools change in their context, and makes the same changes in a replay.

The *context* is what a framework passes to every tool, such as pydantic-ai's `deps`. A replay creates a new
context and skips the finished tools, so their changes would be missing.

Only the context's *data* is stored: dicts, lists, sets, tuples, and the public fields of dataclasses and models.
The application's other objects, and the variables that a tool has captured, are only compared. A change to one of
those is a *loss*. The record names it without its value, and a replay that skips the tool stops.

    members     reads the objects that are compared
    reach       finds the objects that a tool has captured, and those that outlive an attempt
    snapshot    finds the edits since it last looked
    slots       separates the edits that parallel calls make to one value
    changes     the recorded form of a change, and the paths that lead to it
    tracker     attributes edits to calls, and restores recorded changes
    steps       connects the tracker to a step
"""
