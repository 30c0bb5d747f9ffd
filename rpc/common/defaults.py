"""The default values that nodes apply, shared so that the command line can compare settings."""

TOKEN_TTL_S = 365 * 86_400
MIRROR_INTERVAL_S = 300.0
FOLDER_WAIT_S = 10.0
