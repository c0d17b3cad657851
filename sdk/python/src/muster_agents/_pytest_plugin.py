"""Gives pytest the fixture `muster`."""

from collections.abc import Iterator

import pytest

from .testing import TestServer


@pytest.fixture
def muster() -> Iterator[TestServer]:
    """Provides a Muster server for one test, and stops it when the test ends."""
    with TestServer() as server:
        yield server
