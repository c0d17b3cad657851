"""Values, errors and small helpers that all other packages may import."""
