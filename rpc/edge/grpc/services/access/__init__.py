"""The services that decide who may do what: grants, users and rules."""
