"""Where parameters are on an accelerator, and copies from it."""
