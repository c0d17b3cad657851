"""Checks whether a worker's new code can replay the parked tasks, which are waiting without a worker."""
