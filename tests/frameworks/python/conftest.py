import pytest
from comparison import Comparison
from provider_table import Table

from muster_agents.testing import TestServer


@pytest.fixture(scope="module")
def comparison():
    with TestServer(timeout=300) as server:
        yield Comparison(server)


@pytest.fixture(scope="module")
def table():
    with TestServer(timeout=300) as server:
        yield Table(server)
