"""The queries that only readers use. Those that apply uses too are in machine/lookups."""
