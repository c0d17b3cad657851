"""The steering cases that all framework modules share."""

import asyncio
import uuid

import pytest
from comparison import Pattern, crash_points
from scripted_model import Reply, call, say, text_of

from muster_agents import Fatal, TaskFailed

MESSAGES = ["Use tabs.", "Be brief."]
STEERED = ["user: one", "assistant: ", "tool: looked", "user: Use tabs.\n\nBe brief."]
UNANSWERED = [*STEERED[:-1], "assistant: [No answer]"]
PAID = [*STEERED, "assistant: ", "tool: paid"]
PARTS = ["tool_call", "tool_result", "message", "message", "tool_call", "tool_result", "text"]


class SteeredChat:
    """The model calls `look`, during which the user sends two messages, and then `pay`.

    `answer(world, task, look, pay)` runs an agent with these tools. It should ask for approval of `pay`, so that the
    task is replayed.
    """

    def __init__(self, comparison, answer, replies=None):
        self.server, self.name, self._answer = comparison.server, uuid.uuid4().hex, answer
        self.replies = replies or [call("look"), call("pay"), say("Done.")]
        self.unsent = list(MESSAGES)
        # What the model has seen in each request.
        self.prompts = []
        self.world = comparison.world_type(Pattern("steered", self._script, None, self._handle))
        comparison._worlds[self.name] = self.world

    def _script(self, request):
        self.prompts.append(
            [f"{it['role']}: {text_of(it)}" for it in request.messages if it["role"] != "system"]
        )
        results = sum(it["role"] == "tool" for it in request.messages)
        return self.replies[min(results, len(self.replies) - 1)]

    async def _handle(self, world, task):
        async def look() -> str:
            """Looks."""
            while self.unsent:
                await asyncio.to_thread(self.server.client.task(task.id).send, self.unsent.pop(0))
            return "looked"

        async def pay() -> str:
            """Pays."""
            return "paid"

        await self._answer(world, task, look, pay)

    def send(self, text, **options):
        return self.server.run(
            "agent", text, conversation=self.name, tries_max=1, answers=lambda _: True, **options
        )

    def turns(self):
        return self.server.client.conversation(self.name).turns()

    def assert_delivered_once(self, outcome):
        assert [it["type"] for it in outcome.parts] == PARTS
        assert [it["text"] for it in outcome.parts if it["type"] == "message"] == MESSAGES
        assert set(map(tuple, self.prompts)) == {("user: one",), tuple(STEERED), tuple(PAID)}
        self.send("two")
        assert self.prompts[-1] == [*PAID, "assistant: Done.", "user: two"]
        assert len(self.turns()) == 2


def check_crashes(comparison, answer):
    controls = comparison.server._controls

    def count_commits(crash_at):
        chat = SteeredChat(comparison, answer)
        controls.crash_at(crash_at)
        outcome = chat.send("one")
        commits = crash_at - controls.countdown
        controls.crash_at(0)
        chat.assert_delivered_once(outcome)
        return commits

    for number in crash_points("steering", count_commits(10**9)):
        count_commits(number)


def check_retry(comparison, answer):
    chat = SteeredChat(comparison, answer)
    chat.replies[1] = Reply("The model is down.", status=500)
    with pytest.raises(TaskFailed):
        chat.send("one")
    [failed] = chat.turns()
    chat.replies[1] = call("pay")
    retry = chat.server.client.task(failed["id"]).retry()
    chat.assert_delivered_once(chat.server._finish(retry, lambda _: True, {}))


def refuse_steering(text):
    if any(message in text for message in MESSAGES):
        raise Fatal("refused", client_fault=True)


def check_refusal(comparison, answer):
    """`answer` gets the handler's check of a message, instead of the tool `pay`."""

    async def checking(world, task, look, _pay):
        refuse_steering(task.text)
        await answer(world, task, look, refuse_steering)

    chat = SteeredChat(comparison, checking, [call("look"), say("Done.")])
    with pytest.raises(TaskFailed, match="refused"):
        chat.send("one")
    assert chat.prompts == [["user: one"]]

    chat.send("try again")
    assert chat.prompts[1:] == [[*UNANSWERED, "user: try again"]]


def stopped_chat(comparison, answer, check):
    """Returns a chat whose first turn was stopped during `look`, with unread messages. `answer` also gets `check`."""

    async def stopping(world, task, send_messages, _pay):
        async def look() -> str:
            """Looks."""
            await send_messages()
            await asyncio.to_thread(comparison.server.client.task(task.id).cancel)
            await asyncio.sleep(30)

        await answer(world, task, look, check)

    chat = SteeredChat(comparison, stopping, [call("look"), say("Done.")])
    with pytest.raises(TaskFailed):
        chat.send("one")
    return chat


def check_unread_messages(comparison, answer):
    """The next turn's model gets the messages that a stopped turn did not read, unless they would skip a check."""
    chat = stopped_chat(comparison, answer, True)
    assert chat.send("go on").warnings == []
    assert chat.prompts[-1][-1] == f"{STEERED[-1]}\n\ngo on"

    chat = stopped_chat(comparison, answer, refuse_steering)
    assert [it["code"] for it in chat.send("go on").warnings] == ["history_shortened"]
    assert chat.prompts[-1][-1] == "user: go on"
    assert MESSAGES[0] not in str(chat.prompts)

    chat = stopped_chat(comparison, answer, False)
    assert [it["code"] for it in chat.send("go on").warnings] == ["history_shortened"]
    assert MESSAGES[0] not in str(chat.prompts)


def early_stopped_chat(comparison, answer, check, text=MESSAGES[0], **options):
    """Returns a chat whose first turn was stopped before anything checked its message."""

    async def stopping(world, task, look, _pay):
        if task.text == text:
            await asyncio.to_thread(comparison.server.client.task(task.id).cancel)
            await asyncio.sleep(30)
        if task.text == "refuse this":
            raise Fatal("refused", client_fault=True)
        if task.text == "fail":
            raise Fatal("broken")
        await answer(world, task, look, check)

    chat = SteeredChat(comparison, stopping, [say("Done.")])
    with pytest.raises(TaskFailed):
        chat.send(text, **options)
    return chat


def check_unchecked_first_message(comparison, answer):
    """The message of a turn that was stopped early stays, unless it would skip a check or may have been refused."""
    chat = early_stopped_chat(comparison, answer, False)
    assert chat.send("go on").warnings == []
    assert chat.prompts == [["user: Use tabs.\n\ngo on"]]

    chat = early_stopped_chat(comparison, answer, refuse_steering)
    assert [it["code"] for it in chat.send("go on").warnings] == ["history_shortened"]
    assert chat.prompts == [["user: go on"]]

    chat = early_stopped_chat(comparison, answer, False)
    with pytest.raises(TaskFailed, match="refused"):
        chat.send("refuse this")
    chat.send("please")
    assert chat.prompts == [["user: please"]]


def check_imported_messages(comparison, answer):
    """A check never sees imported messages, so they stay when their turn is stopped early."""
    context = [{"role": role, "parts": [{"type": "text", "text": "Hi."}]} for role in ("user", "assistant")]
    chat = early_stopped_chat(comparison, answer, refuse_steering, context=context)
    chat.send("go on")
    assert chat.prompts == [["user: Hi.", "assistant: Hi.", "user: go on"]]


def check_refusal_after_failure(comparison, answer):
    """A refusal hides an unchecked message even if a turn has failed in between."""
    chat = early_stopped_chat(comparison, answer, False)
    for text, error in [("fail", "broken"), ("refuse this", "refused")]:
        with pytest.raises(TaskFailed, match=error):
            chat.send(text)
    chat.send("please")
    assert chat.prompts == [["user: fail\n\nplease"]]
