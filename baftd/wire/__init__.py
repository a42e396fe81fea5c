"""The control protocol: messages, their encoding and the ZeroMQ transport."""
