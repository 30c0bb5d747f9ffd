"""Mirrors: repositories that follow another git server, or send each change to one."""
