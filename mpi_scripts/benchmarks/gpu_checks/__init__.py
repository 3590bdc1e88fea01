"""The parts of gpu_check.sh.

The driver imports no PyTorch. `machine` and `plan` choose the jobs, `jobs` runs them, and `report` writes the file.
The ranks run the checks of `catalog` in `ranks`, or pytest in `marked_tests`, and tell the driver through `events`.
"""
