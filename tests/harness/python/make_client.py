"""Makes a client from an OpenAPI document: the document and the folder to write are the arguments."""

import sys

from openapi_python_client.cli import app

document, folder = sys.argv[1:]
app(["generate", "--path", document, "--output-path", folder])
