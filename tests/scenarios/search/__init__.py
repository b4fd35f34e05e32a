"""Search indexes in a simulated cluster."""
