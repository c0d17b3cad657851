"""What a handler can do with its task: steps, questions, child tasks, waits and usage reports."""
