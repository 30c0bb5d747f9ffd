"""Changes of the members that an operator asks for: the plan, then the record."""
