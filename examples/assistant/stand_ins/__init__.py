"""Mocks of the external services: a model, and a shop with its payments."""

from starlette.applications import Starlette
from starlette.routing import Mount

from . import model, shop

app = Starlette(routes=[Mount("/v1", routes=model.routes), Mount("/shop", routes=shop.routes)])
