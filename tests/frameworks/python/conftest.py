import pytest
from comparison import Comparison

from muster_agents.testing import TestServer


@pytest.fixture(scope="module")
def comparison():
    with TestServer(timeout=300) as server:
        yield Comparison(server)
