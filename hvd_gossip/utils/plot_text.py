"""Forwards."""

from hvd_gossip.utils.plotting import add_legend, keep_text, labeled  # noqa: F401
