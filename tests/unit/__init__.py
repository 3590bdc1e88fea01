"""A package, so that its files may have the same names as those of other folders. Import them as `.test_name`."""
