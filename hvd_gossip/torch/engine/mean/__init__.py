"""The engine whose ranks average their gradients by `hvd_gossip.mean_gradients`, and so keep equal replicas."""
