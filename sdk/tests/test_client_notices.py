"""The warnings about results that a client or a history would otherwise shorten silently."""

import base64
import unittest
from unittest import mock

import httpx

from muster_agents import AsyncClient, History
from muster_agents._messages import history, system_prompts
from muster_agents._shared.notices import warn_once


class ClientNotices(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        warn_once.cache_clear()

    def client(self, envelope):
        patch = mock.patch.object(
            httpx.AsyncClient, "request", return_value=httpx.Response(200, json=envelope)
        )
        patch.start()
        self.addCleanup(patch.stop)
        return AsyncClient("http://127.0.0.1:1", "key")

    async def test_a_list_warns_once_if_the_default_limit_cuts_it_short(self):
        meta = {"pagination": {"cursor": None}}
        with self.assertNoLogs("muster_agents"):
            await self.client({"data": [{}] * 100, "meta": meta}).tasks()
            client = self.client({"data": [{}] * 101, "meta": meta})
            await client.tasks(limit=100)

        with self.assertLogs("muster_agents") as logs:
            self.assertEqual(len(await client.tasks()), 100)
            await client.tasks()
        [line] = logs.output
        self.assertIn("`tasks()` returned only the first 100", line)

    async def test_the_sellers_of_a_deleted_conversation_are_logged(self):
        client = self.client({"data": {"remaining_with_sellers": ["seller"]}})
        with self.assertLogs("muster_agents") as logs:
            await client.conversation("chat").delete()
        [sellers] = logs.output
        self.assertIn("The agents are: seller", sellers)

    def test_a_program_that_never_reads_the_omitted_system_messages_is_warned(self):
        context = [{"role": "system", "parts": [{"type": "text", "text": "Be kind."}]}]
        messages = History.of([{"context": context, "parts": []}])
        with (
            mock.patch.object(history, "system_prompts", system_prompts.SystemPromptWatch()),
            mock.patch.object(
                system_prompts, "time", mock.Mock(monotonic=mock.Mock(side_effect=[0, 1, 60, 60]))
            ),
        ):
            with self.assertNoLogs("muster_agents"):
                messages.anthropic()
                messages.anthropic()
            with self.assertLogs("muster_agents"):
                messages.anthropic()

            warn_once.cache_clear()
            messages.system()
            with self.assertNoLogs("muster_agents"):
                messages.anthropic()

    def test_only_a_tools_file_that_the_model_misses_is_reported(self):
        for media_type, byte, is_reported in (
            ("image/png", b"\0", True),
            ("text/plain", b"a", False),
            ("application/zip", b"\0", False),
        ):
            output = {"mimeType": media_type, "data": base64.b64encode(byte * 60).decode()}
            messages = History.of(
                [{"context": None, "parts": [{"type": "tool_result", "call": "a", "output": output}]}]
            )
            messages._on_shortened = mock.Mock()
            messages.openai()
            self.assertEqual(messages._on_shortened.called, is_reported, media_type)
