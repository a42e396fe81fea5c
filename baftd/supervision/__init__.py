"""What trainers report to the `baftd run` that supervises them. The client and `baftd.launch` share this package."""
