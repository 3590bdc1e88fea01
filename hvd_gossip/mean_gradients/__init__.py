"""The mean gradient of all ranks, exact within a node and in 4 bits between nodes.

From the script to the network, the files are `agreement`, `reducer`, `rounds`, `buckets`, `exchange` and `four_bits`.
"""
