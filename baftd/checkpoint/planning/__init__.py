"""Save and load plans: which rank saves which bytes, and how they are resharded."""
