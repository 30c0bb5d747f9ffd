"""Benchmarks, which pytest does not collect. README.md says how to run them."""
