"""Constants of Linux that a Python lacks if it was built with old kernel headers.

Some builds of conda-forge are like that. The values are the same on every processor.
"""

TCP_USER_TIMEOUT = 18  # linux/tcp.h
F_SETPIPE_SZ = 1031  # linux/fcntl.h
F_GETPIPE_SZ = 1032
