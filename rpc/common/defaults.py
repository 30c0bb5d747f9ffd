"""The defaults that nodes fill in, and that the command line needs to compare settings."""

TOKEN_TTL_S = 365 * 86_400
MIRROR_INTERVAL_S = 300.0
FOLDER_WAIT_S = 10.0
