"""When repositories are consolidated and pruned, and when derived files are made."""
