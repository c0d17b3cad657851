"""The cases of proxies.json, against the Python library."""

import json
import os
import unittest
from pathlib import Path
from unittest.mock import patch

import httpx

from muster_agents import InvalidRequest
from muster_agents._rest.proxy import find_proxy

CASES = json.loads(Path(__file__).with_name("proxies.json").read_text(encoding="utf-8"))


class Proxies(unittest.TestCase):
    def test_the_variables_name_the_same_proxy_as_in_the_other_libraries(self):
        for case in CASES:
            with self.subTest(case), patch.dict(os.environ, case["env"], clear=True):
                if "invalid" in case:
                    with self.assertRaisesRegex(InvalidRequest, case["invalid"]) as raised:
                        find_proxy(case["url"])
                    self.assertNotIn("secret", str(raised.exception))
                    continue
                found = find_proxy(case["url"])
                proxy = found and httpx.Proxy(found)
                self.assertEqual(proxy and str(proxy.url), case.get("proxy"))
                self.assertEqual(proxy and proxy.auth and ":".join(proxy.auth), case.get("credentials"))
