"""Builds the texts that agents sign in a price negotiation, and chooses their moves. This package does no
I/O.
"""
