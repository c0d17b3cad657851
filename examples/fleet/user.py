"""Orders an article, and prints it while the writer writes it."""

import sys

from muster_agents import Client

task = Client().submit("plan", sys.argv[1], budget={"@paid": "5"}, if_spent="ask")
for part in task.parts():
    if part["type"] == "text":
        print(part["text"], end="", flush=True)
    elif part["type"] == "file":
        print(f"\nPicture: {part['name']}", end="", flush=True)
    elif part["type"] == "restart":
        print("\n[Another worker took over, and repeats the unfinished output.]")
print(f"\n{task.result()}")
