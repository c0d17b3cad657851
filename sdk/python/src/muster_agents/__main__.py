"""`python -m muster_agents` is the command `muster-agents`."""

from ._check_command import main

if __name__ == "__main__":
    main()
