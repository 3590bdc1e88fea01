"""The mean gradient of all ranks, exact within a node and in 4 bits between nodes.

From the script to the network, the files are `agreement`, `reducer`, `rounds`, `buckets` and `exchange`.
The format is in `hvd_gossip.compression.four_bits`.
"""
