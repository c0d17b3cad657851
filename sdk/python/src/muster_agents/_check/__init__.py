"""Checks whether parked tasks would replay on a worker's new code."""
