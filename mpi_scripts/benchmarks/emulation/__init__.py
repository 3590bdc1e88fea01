"""The parts of `gpu_steps.py`: one process that acts as rank 0 of a larger job."""
