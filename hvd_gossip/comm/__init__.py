"""MPI and Horovod: the only folder that names them."""

from hvd_gossip.compat.aliases import keep_old_names

keep_old_names(__name__)
