"""The library's version, which the server compares with its own."""

# The package's metadata is not used, because a copied or bundled library has none.
VERSION = "0.3.0"
