"""The write path for every protocol: pushes, commits made here, and whole repositories."""
