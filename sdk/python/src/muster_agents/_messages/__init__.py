"""Converts a conversation's history to the message lists of model providers. It does no I/O."""
