"""The engine that runs an algorithm with a mixer: gossip, the named algorithms, and the allreduce baseline."""
