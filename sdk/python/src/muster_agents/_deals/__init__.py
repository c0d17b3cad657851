"""The statements that agents sign and the rules by which they bargain, without I/O."""
