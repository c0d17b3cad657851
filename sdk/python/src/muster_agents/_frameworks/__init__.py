"""What the integrations of all agent frameworks share."""
