"""`run_process` with commands that misbehave."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import unittest
from unittest import mock

from muster_agents import run_process


class Processes(unittest.IsolatedAsyncioTestCase):
    async def test_both_outputs_and_the_exit_code_are_returned(self):
        done = await run_process("sh", "-c", "seq 100000; echo failed >&2; exit 3")
        self.assertEqual((done.returncode, len(done.stdout.split()), done.stderr), (3, 100000, "failed\n"))

    async def test_endless_output_ends_the_command(self):
        with self.assertRaisesRegex(OverflowError, "more than 16 MiB"):
            await run_process("yes")

    def test_a_killed_worker_takes_the_command_and_its_children_with_it(self):
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.settimeout(30)
            child = f"import socket; socket.create_connection({server.getsockname()}).recv(1)"
            command = ["sh", "-c", '"$0" -c "$1" & wait', sys.executable, child]
            program = f"import asyncio, muster_agents; asyncio.run(muster_agents.run_process(*{command}))"
            with (
                subprocess.Popen([sys.executable, "-c", program]) as worker,
                server.accept()[0] as connection,
            ):
                worker.kill()
                connection.settimeout(30)
                self.assertEqual(connection.recv(1), b"")

    async def test_a_system_that_cannot_guard_commands_is_logged_once(self):
        with mock.patch("shutil.which", return_value=None), self.assertLogs("muster_agents") as logs:
            await run_process("true")
            await run_process("true")
        self.assertEqual(["if its worker is killed" in line for line in logs.output], [True])

    async def test_a_background_process_does_not_hold_the_call(self):
        done = await asyncio.wait_for(run_process("sh", "-c", "sleep 60 & echo $!"), 30)
        os.kill(int(done.stdout), signal.SIGKILL)
        self.assertEqual(done.returncode, 0)
        # This lets the event loop close the pipes before the test closes the loop.
        await asyncio.sleep(0.1)
