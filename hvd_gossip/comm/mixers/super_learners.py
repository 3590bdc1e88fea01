"""Forwards."""

from hvd_gossip.comm.asynchronous.super_learners import SuperLearnerMixer, T  # noqa: F401
