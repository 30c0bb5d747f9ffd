"""The tables of each state format, and the migrations between the formats."""
