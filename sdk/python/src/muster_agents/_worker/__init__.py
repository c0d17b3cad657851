"""The worker, which takes tasks and runs their handlers, and the `Task` that a handler receives."""
