"""Handlers for messages from trainers, peer daemons and the coordinator."""
