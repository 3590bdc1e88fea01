"""Horovod's collective operations: each in one file, with all its forms and its gradient."""
