"""Holds an OpenAPI document against the standard."""

import json
import sys

from openapi_spec_validator import validate

with open(sys.argv[1], encoding="utf-8") as document:
    validate(json.load(document))
print("valid")
