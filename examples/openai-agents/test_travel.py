"""Runs the travel agent on its fake model. pytest finds the fixture `muster` by itself."""

from travel import worker


def test_a_trip_is_booked_only_if_approved(muster, monkeypatch):
    monkeypatch.delenv("MODEL", raising=False)
    muster.serve(worker)

    denied = muster.run("travel", "A weekend in Lisbon", answers=[False])
    assert "booked" not in denied.text

    approved = muster.run_with_crashes("travel", "A weekend in Lisbon", answers=[True])
    assert approved.text == "It is sunny in Lisbon. Your trip to Lisbon is booked."
