"""Runs the mocks for all tests. The worker reads their addresses when it is imported."""

import os
import socket
import threading

import uvicorn

from stand_ins import app

listener = socket.create_server(("127.0.0.1", 0))
url = f"http://127.0.0.1:{listener.getsockname()[1]}"
os.environ.update(MODEL="scripted", OPENAI_BASE_URL=f"{url}/v1", OPENAI_API_KEY="none", WORD_SECONDS="0")
os.environ.update(SHOP_URL=f"{url}/shop", SHOP_SECRET="secret")
server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
threading.Thread(target=server.run, args=[[listener]], daemon=True).start()
