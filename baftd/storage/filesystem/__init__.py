"""The durable tier on a local or shared file system."""
