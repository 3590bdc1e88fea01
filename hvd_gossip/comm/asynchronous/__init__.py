"""Asynchronous gossip on ranks: `hvd_gossip.asynchronous.protocol`, run by a thread over shared memory and MPI."""
