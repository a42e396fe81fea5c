"""Values shared by all components, and the rules about them: IDs, shards, cadence, history, launches and rollbacks."""
