"""Tests the worker on a temporary node, with the mocks. Run it with `pytest`."""

import os
import time
import uuid
from datetime import timedelta

import httpx
import pytest

import prompts
from stand_ins import shop
from worker import worker


@pytest.fixture
def chat(muster):
    """The chat of a new user, whose messages are answered in turn."""
    muster.serve(worker)
    return Chat(muster, uuid.uuid4().hex)


class Chat:
    def __init__(self, muster, user):
        self.muster, self.user = muster, user

    def say(self, text):
        return self.muster.run("assistant", text, conversation="main", user=self.user)

    def start_job(self, text):
        results = [part["output"] for part in self.say(text).parts if part["type"] == "tool_result"]
        return results[-1]["job"]

    def last_answer(self, after=0):
        self.muster.skip(after)
        return self.muster.client.conversation("main", self.user).history()[-1]["text"]

    def orders(self):
        return [order for order in shop.orders.values() if order.customer == self.user]


@pytest.mark.parametrize(("is_approved", "state"), [(True, "refunded"), (False, "shipped")])
def test_a_refund_is_paid_only_with_approval(muster, chat, is_approved, state):
    job = chat.start_job("Refund my teapot")
    muster.client.task(job).answer("refund", is_approved)
    assert ("have refunded" in chat.last_answer()) is is_approved
    assert [order.state for order in chat.orders()] == [state]


def test_a_forged_webhook_ships_nothing_and_the_order_expires(chat):
    chat.start_job("Buy a kettle")
    [order] = chat.orders()
    httpx.post(order.webhook_url, json={"paid": order.id}, headers={"signature": "0" * 64}).raise_for_status()
    assert "is cancelled" in chat.last_answer(after=timedelta(days=1, minutes=1))
    assert order.state == "cancelled"


def test_a_paid_order_is_shipped_even_if_its_webhook_is_lost(chat):
    chat.start_job("Buy a kettle")
    chat.orders()[0].state = "paid"
    assert "is shipped" in chat.last_answer(after=timedelta(days=1, minutes=1))


def test_a_payment_for_a_cancelled_order_is_returned(muster, chat):
    muster.client.task(chat.start_job("Buy a kettle")).cancel()
    [order] = chat.orders()
    httpx.post(f"{os.environ['SHOP_URL']}/pay/{order.id}").raise_for_status()
    # The shop sends its webhook after it has answered.
    deadline = time.monotonic() + 30
    while order.state == "paid" and time.monotonic() < deadline:
        time.sleep(0.01)
    assert order.state == "returned"


def test_a_refund_that_is_approved_twice_is_paid_once(muster, chat, capsys):
    for job in [chat.start_job("Refund my teapot"), chat.start_job("Refund it, I said")]:
        muster.client.task(job).answer("refund", True)
        muster.client.task(job).result()
    assert capsys.readouterr().out.count("Shop:") == 1


def test_a_reminder_comes_at_its_time(chat):
    chat.say("Remind me in 2 hours to stretch")
    assert chat.last_answer(after=timedelta(minutes=119)) == "I will remind you."
    assert chat.last_answer(after=timedelta(minutes=2)) == "You asked to be reminded: to stretch"


def test_a_long_chat_is_summarised(chat):
    answers = [chat.say(text).text for text in ["My name is on the parcel", *["What did I say first?"] * 13]]
    assert answers[11] == "You said: My name is on the parcel"
    assert answers[12:] == ["My summary says: My name is on the parcel"] * 2


def test_a_file_is_written_once_wherever_the_worker_crashes(muster):
    muster.serve(worker)
    outcome = muster.run_with_crashes("assistant", "one two\nthree", user="crashing")
    [file] = [part for part in outcome.parts if part["type"] == "file"]
    assert muster.client.read(file) == b"3 words\n"


def test_research_asks_for_budget_and_outlives_a_failed_sub_agent(muster, chat):
    job = muster.client.task(chat.start_job("Research tea"))
    [question] = job.questions()
    job.answer(question["id"], True)
    assert chat.last_answer() == "The report on tea is ready."
    # A stream expires after a day, but a result stays.
    muster.skip(timedelta(days=2))
    report = muster.client.read(job.result()).decode()
    assert (report.count("## "), report.count(prompts.NO_FINDING)) == (30, 1)


def test_the_teapot_can_be_refunded_after_another_purchase(chat):
    chat.start_job("Buy a kettle")
    chat.orders()[0].state = "shipped"
    chat.muster.client.task(chat.start_job("Refund my teapot")).answer("refund", True)
    assert "have refunded" in chat.last_answer()
    assert {order.item: order.state for order in chat.orders()} == {"kettle": "shipped", "teapot": "refunded"}
