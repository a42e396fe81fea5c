"""The durable tier interface, and the formats and policies that all backends share."""
