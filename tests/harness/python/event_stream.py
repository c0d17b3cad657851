"""Reads an event stream as Python's clients do, and prints what each has of its chunks."""

import json
import sys

import httpx
import requests
from sseclient import SSEClient

url, key = sys.argv[1:]
headers = {"X-API-Key": key, "Accept": "text/event-stream"}


def contents(lines):
    data = [json.loads(line[5:]) for line in lines if line.startswith("data:")]
    return [chunk["content"] for chunk in data if "content" in chunk]


def by_sseclient():
    # It comes back after the end by itself.
    for event in SSEClient(url, headers=headers):
        if event.event == "stream.done":
            return
        if event.event == "stream.chunk":
            yield json.loads(event.data)["content"]


with requests.get(url, headers=headers, stream=True, timeout=20) as response:
    by_requests = contents(response.iter_lines(decode_unicode=True))
with httpx.stream("GET", url, headers=headers, timeout=20) as response:
    by_httpx = contents(response.iter_lines())
print(json.dumps({"requests": by_requests, "httpx": by_httpx, "sseclient": list(by_sseclient())}))
