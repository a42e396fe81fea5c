"""The durable tier, on a file system or in an object store."""
