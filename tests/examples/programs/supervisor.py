"""Runs worker.py in a child process. A line of input names a signal that ends this worker, and then another starts.

The workers are forked, since each would otherwise import the framework for seconds.
"""

import os
import runpy
import signal
import sys

import openai.resources.chat  # noqa: F401
import pydantic_ai.models.openai  # noqa: F401

while pid := os.fork():
    name = sys.stdin.readline().strip()
    os.kill(pid, signal.Signals[name or "SIGKILL"])
    print("The worker has ended with", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    if not name:
        sys.exit()

sys.path[0] = os.getcwd()
runpy.run_path("worker.py", run_name="__main__")
