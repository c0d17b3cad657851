"""Converts the typed inputs and outputs of tasks to and from JSON."""
