"""Find live objects that training changes and that checkpoints lack. Adapters supply what is framework-specific."""
