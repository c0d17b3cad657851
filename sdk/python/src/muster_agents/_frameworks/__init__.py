"""Code that the integrations of all agent frameworks share."""
