"""What a run leaves in its folder: configuration, checkpoints, the record of each epoch, and events."""
