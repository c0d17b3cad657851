"""Run with `pytest`. worker.py uses no `Worker`, so the test starts it as a program on the kit's node."""

import os
import subprocess
import sys
from pathlib import Path

import httpx


def test_it_shouts(muster):
    headers = {"X-API-Key": muster.env["MUSTER_KEY"]}
    capabilities = {"add_capabilities": ["shout"]}
    httpx.put(f"{muster.url}/api/v1/agents/me", json=capabilities, headers=headers).raise_for_status()
    program = [sys.executable, Path(__file__).with_name("worker.py")]
    with subprocess.Popen(program, env=os.environ | muster.env) as worker:
        try:
            outcome = muster.run("shout", "hello there")
        finally:
            worker.kill()
    assert outcome.text == "HELLO THERE "
    assert outcome.result == {"words": 2}
