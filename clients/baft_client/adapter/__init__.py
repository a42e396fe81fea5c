"""Framework-independent helpers for the adapters."""
