"""Ranks of different speeds: where the time of a step goes, and batches that make up for it."""
