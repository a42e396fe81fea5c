"""Value types shared by all components: IDs, shard metadata, cadence, history and membership."""
