"""A real provider for single sign-on."""
