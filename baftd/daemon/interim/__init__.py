"""Coordination of a running attempt by one of its own daemons, while Redis is unavailable to any of its nodes."""
