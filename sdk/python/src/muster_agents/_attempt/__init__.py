"""One run of a handler, which connects a replay to the server."""
