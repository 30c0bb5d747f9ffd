"""The parts of a request that all protocols share: its caller, context, limits, log line and
body.
"""
