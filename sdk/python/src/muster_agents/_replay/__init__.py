"""Step records, and the decisions that a replay makes from them. It does no I/O."""
