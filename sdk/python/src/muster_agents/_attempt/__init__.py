"""An attempt, which is one run of a task's handler. This package connects the replay logic to the server."""
