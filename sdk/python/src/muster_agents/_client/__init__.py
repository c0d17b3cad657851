"""The clients, which submit tasks and read their results."""
