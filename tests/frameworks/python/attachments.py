"""What every framework's module does with stored files."""

import base64
from unittest import mock

from comparison import IS_FULL_SIZE, Pattern
from scripted_model import say

from muster_agents._attempt.attempt import Attempt
from muster_agents._rest import attachments

BUDGET_BYTES = 20 * 1024 * 1024 if IS_FULL_SIZE else 512 * 1024


def check_attachments(comparison, handler):
    """The large file is beyond the budget once a newer one has come. The first is small enough to stay."""
    contents = [b"%PDF-a", b"%PDF-b".ljust(BUDGET_BYTES - 10), b"%PDF-c".ljust(11)]
    files = [comparison.server.client.upload(it, f"{number}.pdf") for number, it in enumerate(contents)]
    turns = [{"parts": [{"type": "text", "text": "Read"}, file]} for file in files]
    seen = []

    def script(request):
        blocks = [
            it for message in request.messages[::2] for it in message["content"] if it.get("text") != "Read"
        ]
        seen.append([it.get("text") or it["file"]["file_data"].partition(",")[2][:8] for it in blocks])
        return say("Done.")

    a, b, c = (base64.b64encode(it[:6]).decode() for it in contents)
    pattern = Pattern("attachments", script, None, handler, turns=tuple(turns))
    assert attachments._BYTES_MAX == 20 * 1024 * 1024
    with (
        mock.patch.object(attachments, "_BYTES_MAX", BUDGET_BYTES),
        mock.patch.object(Attempt, "warn", autospec=True, side_effect=Attempt.warn) as warn,
    ):
        assert comparison.stored_bytes(pattern) < 100_000
    note = f"[File 1.pdf (application/pdf) at {files[1]['url']}, no longer shown]"
    assert seen == [[a], [a, b], [a, note, c]]
    warn.assert_any_call(mock.ANY, "history_shortened")
