"""The REST requests that both clients and workers send."""
