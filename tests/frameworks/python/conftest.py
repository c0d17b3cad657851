import gc

import pytest
from comparison import Comparison

from muster_agents.testing import TestServer

# The frameworks load millions of objects that stay, and at the default the collector visits them again and again.
gc.set_threshold(100_000)


@pytest.fixture(scope="module")
def comparison():
    with TestServer(timeout=300) as server:
        yield Comparison(server)
