"""The texts that agents sign in a price negotiation, and the rules by which they bargain. It does no I/O."""
