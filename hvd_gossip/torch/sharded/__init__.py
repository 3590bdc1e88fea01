"""Replicas that FSDP shards over several ranks. The ranks that hold the same shard gossip with each other."""
