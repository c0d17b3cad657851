"""An agent's Ed25519 key."""

import base64
import re

from .._shared.errors import MusterError


def _decode_seed(text: str) -> bytes:
    if re.fullmatch("[0-9a-fA-F]{64}", text):
        return bytes.fromhex(text)
    if re.fullmatch("[A-Za-z0-9+/_-]{43}=?", text):
        return base64.urlsafe_b64decode(text.ljust(44, "="))
    message = (
        "The signing key (MUSTER_SIGNING_KEY) must be an Ed25519 seed of 32 bytes, encoded as base64 or hex."
    )
    raise MusterError(message, "invalid_signing_key")


class SigningKey:
    def __init__(self, seed: str) -> None:
        try:
            from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        except ImportError:
            message = (
                "Offers and signed messages require the optional signing dependency. Run: pip install "
                "'muster-agents[signing]'."
            )
            raise MusterError(message, "no_signing_key") from None
        self._private = Ed25519PrivateKey.from_private_bytes(_decode_seed(seed.strip()))
        self.public_key = base64.b64encode(self._private.public_key().public_bytes_raw()).decode()

    def sign(self, statement: str) -> str:
        return base64.b64encode(self._private.sign(statement.encode())).decode()
