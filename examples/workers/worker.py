"""Shouts the words of `input.text`, one by one. Start several and kill any: another goes on where it stopped."""

import json, os, sys, time
from urllib.error import HTTPError
from urllib.request import Request, urlopen

URL = os.environ.get("MUSTER_URL", "http://localhost:4000")
HEADERS = {"X-API-Key": os.environ["MUSTER_KEY"], "Content-Type": "application/json"}


def call(method, path, **body):
    """Asks again while the server is away; gives None if the claim is over."""
    while True:
        try:
            with urlopen(Request(f"{URL}/api/v1/tasks/{path}", json.dumps(body).encode(), HEADERS, method=method), timeout=40) as answer:
                return json.load(answer)["data"]
        except HTTPError as error:
            if error.code == 409:
                return None
            if error.code < 500 and error.code != 429:
                sys.exit(error.read().decode())
        except OSError as error:
            print(error, file=sys.stderr)
        time.sleep(1)


while True:
    for claim in call("POST", "claim", wait_ms=30000, lease_ms=10000):
        task, attempt = claim["task"], claim["attempt"]
        words = task["input"]["text"].upper().split(" ")
        for n in range(claim["last_seq"], len(words)):
            if not call("POST", f"{task['id']}/chunk", attempt=attempt, content=f"{words[n]} ", resume=True, idempotency_key=str(n)):
                break
            time.sleep(0.2)
        call("PUT", f"{task['id']}/complete", attempt=attempt, output={"words": len(words)})
