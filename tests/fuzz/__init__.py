"""Fuzzing of our own parsers with atheris: `make fuzz`. See README.md."""
