"""Shared daemon infrastructure: context, worker threads, throttling, client table and peer links."""
