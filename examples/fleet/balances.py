"""Prints the balance of each agent whose folder is named."""

import os
import sys
from pathlib import Path

from muster_agents import Client

for folder in [Path(name).resolve() for name in sys.argv[1:]]:
    # A client reads its key from ./.env.
    os.chdir(folder)
    balance = Client().balance()
    print(f"The {folder.name} has {balance['available']}, and {balance['escrow']} in escrow.")
