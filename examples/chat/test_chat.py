"""Tests the chat on a temporary node, with pydantic-ai's fake model. Run it with `pytest`."""

from chat import worker


def test_an_approved_refund_is_paid_once_and_remembered(muster, capsys):
    muster.serve(worker, children={"research": lambda task: "It was lost."})
    first = muster.run("support", "Refund order 7", conversation="c", answers=[True])
    assert "It was lost." in first.text
    assert "Refunded 0 EUR." in muster.run("support", "Thanks", conversation="c").text
    assert capsys.readouterr().out.count("Paying") == 1


def test_a_denied_refund_is_not_paid_wherever_the_worker_crashes(muster, capsys):
    muster.serve(worker)
    assert "denied" in muster.run_with_crashes("support", "Refund order 7", answers=[False]).text
    assert "Paying" not in capsys.readouterr().out
