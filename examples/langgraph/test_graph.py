"""Tests the graph on a temporary node. Run it with `pytest`."""

from graph import worker

from muster_agents.testing import TestServer


def test_an_approved_mail_is_sent_wherever_the_worker_crashes(muster: TestServer) -> None:
    muster.serve(worker)
    sent = muster.run_with_crashes("mail", "Where is my parcel?", answers=["a@example.com", True])
    assert sent.text == "Dear customer, your parcel is on its way.\nSent to a@example.com."
    denied = muster.run("mail", "Where is my parcel?", answers=["a@example.com", False])
    assert denied.text.endswith("\nNot sent.")
