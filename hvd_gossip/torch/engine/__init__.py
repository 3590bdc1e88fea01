"""What runs the step of a distributed optimizer on a rank. `runner.py` has the order of a step; start there."""
